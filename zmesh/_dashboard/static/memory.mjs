// Memory use: objects by the line that created them, workers by private bytes, and out-of-memory kills.

import { clockNow, useAnswer } from "zmesh/ask";
import { count, plural, size } from "zmesh/format";
import { Work } from "zmesh/hosts";
import { Failure } from "zmesh/now";
import { Empty, Head, Notice, Place, html } from "zmesh/parts";

const byLine = (rows) => {
  const found = new Map();
  for (const row of rows) {
    const key = `${row.function} ${row.made_at}`;
    const sum = found.get(key) ?? { key, function: row.function, made_at: row.made_at, size: 0, objects: 0, refs: 0 };
    found.set(key, sum);
    sum.size += row.size;
    sum.objects += 1;
    sum.refs += row.refs ?? 0;
  }
  return [...found.values()].sort((a, b) => b.size - a.size);
};

const Share = ({ of }) => html`<div class="bar"><i style=${{ background: "var(--soft)", flexGrow: of }}></i><i style=${{ flexGrow: 1 - of }}></i></div>`;

export function Memory() {
  const { data, error } = useAnswer("objects", { limit: 1000 }, { seconds: 3 });
  const { data: mesh } = useAnswer("hosts", {}, { seconds: 3 });
  const { data: failed } = useAnswer("failures", {}, { seconds: 3 });
  if (!data || !mesh || !failed) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  const lines = byLine(data.rows);
  const workers = mesh.rows.flatMap((host) => host.workers).sort((a, b) => b.memory - a.memory).slice(0, 30);
  const sum = (key) => mesh.rows.reduce((total, host) => total + (host.state === "alive" ? host[key] : 0), 0);
  const killed = failed.rows.filter((row) => /OutOfMemory/.test(row.error_type));
  const most = workers[0]?.memory || 1;
  const largest = lines[0]?.size || 1;
  return html`
    <${Notice} text=${error} />
    <section>
      <${Head} title="Objects, by the line that created them">
        <span>${size(sum("store_used"))} of ${size(sum("store"))} shared memory used${sum("spilled") > 0 && `, ${size(sum("spilled"))} more on disk`}</span>
      <//>
      ${lines.length === 0
        ? html`<${Empty} title="No objects in shared memory" text="Large results and zmesh.put() values are stored in shared memory, where processes read them without copying."
            code="ref = zmesh.put(array)  # once; then pass ref to as many tasks as you like" />`
        : html`<div class="scroll"><table class="fold">
            <thead><tr><th>Created at</th><th>Function</th><th class="n">Objects</th><th class="n">Size</th><th style=${{ width: "30%" }}></th></tr></thead>
            <tbody>
              ${lines.map(
                (line) => html`<tr key=${line.key}>
                  <td class="name"><code><${Place} at=${line.made_at || "–"} /></code></td><td class="name mono">${line.function}</td>
                  <td class="n" data-name="objects">${count(line.objects)}</td><td class="n" data-name="size">${size(line.size)}</td>
                  <td class="wide"><${Share} of=${line.size / largest} /></td>
                </tr>`,
              )}
            </tbody>
          </table></div>`}
      ${data.more > 0 && html`<p class="soft">${plural(data.more, "smaller object")} not shown.</p>`}
    </section>
    <section>
      <${Head} title="Workers, by private memory"><span>memory used by this process alone, excluding shared objects</span><//>
      ${workers.length === 0
        ? html`<p class="calm">No workers are running.</p>`
        : html`<div class="scroll"><table class="fold">
            <thead><tr><th>Worker</th><th>Running</th><th class="n">Private</th><th style=${{ width: "30%" }}></th></tr></thead>
            <tbody>
              ${workers.map(
                (worker) => html`<tr key=${worker.node + worker.pid}>
                  <td>${worker.node_name} pid ${worker.pid}</td>
                  <td class="name"><${Work} worker=${worker} /></td>
                  <td class="n">${size(worker.memory)}</td>
                  <td class="wide"><${Share} of=${worker.memory / most} /></td>
                </tr>`,
              )}
            </tbody>
          </table></div>`}
    </section>
    <section>
      <${Head} title="Out-of-memory kills" />
      ${killed.length === 0
        ? html`<p class="calm">No worker has been killed for lack of memory.</p>`
        : html`<ul class="found">${killed.map((row) => html`<li key=${row.task_id}><${Failure} row=${row} now=${clockNow()} /></li>`)}</ul>`}
    </section>
  `;
}
