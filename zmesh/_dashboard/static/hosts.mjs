// One row per host, with charts of its recent load; it expands to list the workers. With many hosts, the worst come first.

import { useState } from "preact/hooks";
import { ask, clockNow, report, useAnswer } from "zmesh/ask";
import { ago, count, duration, percent, plural, size } from "zmesh/format";
import { Empty, Head, Notice, Sorter, Spark, State, html, link, sorted, useKept } from "zmesh/parts";

const SHOWN = 50;

const isLost = (row) => row.state === "dead" || row.state === "suspect";

const worst = (row) =>
  (isLost(row) ? 4 : row.state === "left" ? -1 : 0) + (row.memory && row.memory_used / row.memory > 0.9 ? 2 : 0) + (row.cpus ? row.cpus_busy / row.cpus : 0);

export function Stack({ worker }) {
  const [text, set] = useState("");
  const look = () => {
    set("loading…");
    ask("stack", { node: worker.node, pid: worker.pid }).then((answer) => set(answer.text), (problem) => set(problem.message));
  };
  if (report) return "";
  return html`<button class="small" onClick=${look}>Stack</button>${text && html`<pre>${text}</pre>`}`;
}

export const Work = ({ worker }) => {
  if (worker.actor_id) return html`actor <a class="mono" href=${link("actors", { id: worker.actor_id })}>${worker.function}</a>`;
  return worker.task_id ? html`<a class="mono" href=${link("task", { id: worker.task_id })}>${worker.function}</a>` : html`<span class="soft">idle</span>`;
};

const Workers = ({ rows, now }) => html`<table class="fold workers">
  <thead><tr><th>Worker</th><th>Running</th><th class="n">Duration</th><th class="n">Private memory</th><th></th></tr></thead>
  <tbody>
    ${rows.map(
      (worker) => html`<tr key=${worker.pid}>
        <td>pid ${worker.pid}</td>
        <td class="name"><${Work} worker=${worker} /></td>
        <td class="n">${worker.since_s ? duration(now - worker.since_s) : "–"}</td>
        <td class="n">${size(worker.memory)}</td>
        <td class="n"><${Stack} worker=${worker} /></td>
      </tr>`,
    )}
  </tbody>
</table>`;

function Host({ row, now }) {
  const [open, set] = useKept(`host ${row.node}`, false);
  const dead = Boolean(row.last_words) || row.state === "dead" || row.state === "left";
  const { history = {} } = row;
  const net = history.net ?? [];
  const span = `${duration((history.cpu?.length ?? 0) * (history.step_s ?? 1))}`;
  const line = (name, values, most, shown) => html`<td class="chart" data-name=${name}>${shown}<${Spark} values=${values} most=${most} label="${name} in the last ${span}" /></td>`;
  return html`
    <tr class=${isLost(row) ? "dead" : ""}>
      <td class="wide"><button class="plain" aria-expanded=${open} disabled=${!row.workers.length} onClick=${() => set(!open)}>${row.name || "this host"}</button>
        <span class="soft">${row.address.replace(/:27700$/, "")}</span></td>
      ${dead
        ? html`<td colspan="5"><${State} of=${row.state} /> <span class="soft">${row.last_words}</span></td>`
        : html`<td class="nowrap" data-name="CPUs reserved">${Number(row.cpus_busy.toFixed(1))} of ${row.cpus}</td>
          ${line("CPU use", history.cpu, 1, percent(history.cpu?.at(-1) ?? 0))}
          ${line("memory", history.memory, 1, `${percent(row.memory ? row.memory_used / row.memory : 0)} of ${size(row.memory)}`)}
          ${line("store", history.store, 1, size(row.store_used))}
          ${line("network", net, Math.max(1e6, ...net), net.length ? `${size(net.at(-1))}/s` : "–")}`}
      <td class="n ${dead ? "gone" : ""}" data-name="workers">${count(row.workers.length)}</td>
      <td class="n soft ${row.idle_s === null || dead ? "gone" : ""}" data-name="idle for">${row.idle_s === null || dead ? "–" : duration(row.idle_s)}</td>
    </tr>
    ${row.problem && html`<tr class="opened"><td colspan="8" class="bad">${row.problem}</td></tr>`}
    ${open && html`<tr class="opened"><td colspan="8"><${Workers} rows=${row.workers} now=${now} /></td></tr>`}
  `;
}

// The number of hosts and their load for each label value. Only labels that differ between hosts are shown.
function sums(rows) {
  const found = new Map();
  for (const row of rows)
    for (const [key, value] of Object.entries(row.labels)) {
      if (key.startsWith("zmesh-")) continue;
      const sum = found.get(`${key}=${value}`) ?? { name: `${key}=${value}`, hosts: 0, dead: 0, cpus: 0, busy: 0 };
      found.set(sum.name, sum);
      sum.hosts += 1;
      sum.dead += isLost(row);
      sum.cpus += row.state === "alive" ? row.cpus : 0;
      sum.busy += row.state === "alive" ? row.cpus_busy : 0;
    }
  return [...found.values()].filter((sum) => sum.hosts > 1 && sum.hosts < rows.length).slice(0, 12);
}

export function Hosts({ query, search }) {
  const { data, error } = useAnswer("hosts", {}, { seconds: 2 });
  const [order, set] = useKept("order of hosts", ["worst", true]);
  const text = query.get("q") ?? "";
  if (!data) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  const now = clockNow();
  const fits = (row) => `${row.name} ${row.address} ${row.state} ${Object.entries(row.labels).map((pair) => pair.join("="))}`.includes(text);
  const rows = sorted(
    data.rows.filter(fits).map((row) => ({ ...row, worst: worst(row), mem: row.memory_used / (row.memory || 1), many: row.workers.length })),
    order,
  );
  const labels = data.rows.length > 8 ? sums(data.rows) : [];
  const dead = data.rows.filter(isLost).length;
  const trouble = error ? "not up to date" : dead ? `${count(dead)} lost in the last hour` : data.silent?.length ? "not all responding" : "";
  const head = (by, name, look) => html`<${Sorter} by=${by} name=${name} order=${order} set=${set} class=${look} />`;
  return html`
    <${Notice} text=${error} />
    ${labels.length > 0 &&
    html`<section>
      <${Head} title="By label" />
      <div class="scroll"><table>
        <thead><tr><th>Label</th><th class="n">Hosts</th><th class="n">Lost</th><th style=${{ width: "45%" }}>CPUs reserved</th><th class="n"></th></tr></thead>
        <tbody>
          ${labels.map(
            (sum) => html`<tr><td><a href=${link("hosts", { q: sum.name })}>${sum.name}</a></td><td class="n">${count(sum.hosts)}</td>
              <td class="n ${sum.dead ? "bad" : "soft"}">${count(sum.dead)}</td>
              <td><div class="bar"><i style=${{ background: "var(--soft)", flexGrow: sum.busy / (sum.cpus || 1) }}></i><i style=${{ flexGrow: 1 - sum.busy / (sum.cpus || 1) }}></i></div></td>
              <td class="n">${percent(sum.busy / (sum.cpus || 1))}</td></tr>`,
          )}
        </tbody>
      </table></div>
    </section>`}
    <section>
      <${Head} title=${plural(data.rows.filter((row) => row.state !== "left").length, "host")}><span class=${trouble ? "bad" : ""}>${trouble || "all responding"}</span><//>
      ${data.rows.length > 8 && html`<div class="tools"><input type="search" aria-label="Search hosts" placeholder="name, address or label=value" value=${text} onInput=${search} /></div>`}
      <div class="scroll"><table class="fold hosts">
        <thead><tr>
          ${head("name", "Host")}${head("cpus_busy", "CPUs reserved")}<th>CPU use</th>${head("mem", "Memory")}${head("store_used", "Store")}<th>Network</th>${head("many", "Workers", "n")}${head("idle_s", "Idle for", "n")}
        </tr></thead>
        <tbody>${rows.slice(0, SHOWN).map((row) => html`<${Host} key=${row.node} row=${row} now=${now} />`)}</tbody>
      </table></div>
      ${rows.length > SHOWN && html`<p class="soft" style=${{ marginTop: "12px" }}>Showing the first ${SHOWN} of ${count(rows.length)}. Search to find the others.</p>`}
      ${rows.length === 0 && html`<p class="calm">No host matches “${text}”.</p>`}
    </section>
    ${data.rows.length === 1 &&
    html`<${Empty} title="One host so far" text="To add a host, start this node on an address that others can reach, copy the key, and join from the other host."
      code=${"zmesh up --host 192.168.1.7\nzmesh key export | ssh OTHER zmesh key import\nssh OTHER zmesh up --host 192.168.1.8 --join 192.168.1.7"} />`}
  `;
}
