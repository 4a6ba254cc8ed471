// The overview: failures, waiting tasks and their reasons, CPU time, progress, and unhealthy hosts.

import { useEffect } from "preact/hooks";
import { report, useAnswer } from "zmesh/ask";
import { ago, clock, count, duration, large, percent, plural, size } from "zmesh/format";
import { Lanes, mergeLanes } from "zmesh/lanes";
import { Empty, Gaps, Head, Notice, Place, Traceback, giveHues, html, hue, link, reasonOf, useKept } from "zmesh/parts";

export const FIRST = `import zmesh

@zmesh.remote
def square(x):
    return x * x

print(zmesh.get([square.remote(x) for x in range(100)]))`;

const merge = (last, fresh) => ({ ...fresh, lanes: mergeLanes(last.lanes, fresh.lanes) });

const Figure = ({ name, value, unit, note, bad }) => html`<div>
  <dt>${name}</dt>
  <dd class="value ${bad === "value" ? "bad" : ""}">${value}${unit && html`<small> ${unit}</small>`}</dd>
  <dd class="note ${bad === "note" ? "bad" : ""}" title=${note}>${note}</dd>
</div>`;

function Figures({ now, isStale }) {
  const { nodes, cpus, memory, tasks } = now;
  const lost = nodes.total - nodes.alive;
  const trouble = isStale ? "not up to date" : lost ? `${count(lost)} lost` : now.silent.length ? "not all responding" : "";
  const left = tasks.queued + tasks.waiting + tasks.running;
  const newest = now.failures.length ? Math.max(...now.failures.map((row) => row.last_s)) : null;
  const rest = !left ? ["–", "nothing is queued"] : now.rest_s === null ? ["–", `${plural(left, "task")} left`] : null;
  return html`<dl class="figures" aria-label="Mesh overview">
    <${Figure} name="Hosts" value=${count(nodes.alive)} unit=${`of ${count(nodes.total)}`}
      note=${trouble || "all responding"} bad=${trouble ? "note" : ""} />
    <${Figure} name="CPUs reserved" value=${Number(cpus.busy.toFixed(cpus.total < 100 ? 1 : 0)).toLocaleString("en")}
      unit=${`of ${cpus.total.toLocaleString("en")}`} note=${`${percent(cpus.total ? cpus.busy / cpus.total : 0)} of all`} />
    <${Figure} name="Memory" value=${percent(memory.total ? memory.used / memory.total : 0)}
      note=${`${size(memory.used)} of ${size(memory.total)}`} bad=${memory.used > 0.9 * memory.total ? "note" : ""} />
    <${Figure} name="Tasks per second" value=${tasks.per_s < 10 ? Number(tasks.per_s.toFixed(1)) : large(Math.round(tasks.per_s))}
      note=${`${large(tasks.done)} done`} />
    <${Figure} name="Failed" value=${large(tasks.failed)} bad=${tasks.failed ? "value" : ""}
      note=${newest ? `last one ${ago(newest, now.time_s)}` : tasks.failed ? "in total" : "none so far"} />
    <${Figure} name="Time left" value=${rest ? rest[0] : duration(now.rest_s)}
      note=${rest ? rest[1] : now.rest_s < 86400 ? `until about ${clock(now.time_s + now.rest_s, false)}` : "more than a day"} />
  </dl>`;
}

const NAMES = { waiting: "tasks waiting", copy: "transfers between hosts", starved: "idle with work queued", idle: "idle" };
const nameOf = (part) => part.name ?? NAMES[part.kind] ?? part.kind;
const fill = (part) => (part.kind === "function" ? { background: hue(part.name) } : {});

const CORE = /^CPU [\d.]+$/; // the only thing that most calls need
const isPlain = (wait) => wait.is_plain;

// Why calls wait, in a few words: what is scarce, and which function has it.
const phrase = ({ function: name, what, why, holder }) => {
  if (!/ is queued behind /.test(why)) return reasonOf(name, why);
  const scarce = what.split(", ").filter((part) => !CORE.test(part)).join(", ");
  return `waits for ${scarce}${holder ? `, which ${holder === name ? "another call of it" : holder} holds` : ""}`;
};

// The main finding, as one sentence with an optional reason.
function verdict({ spent, tasks, waits, silent }) {
  const share = (kind) => spent.parts.filter((part) => part.kind === kind).reduce((sum, part) => sum + part.seconds, 0) / (spent.core_s || 1);
  const first = spent.parts.find((part) => part.kind === "function");
  const causes = waits.filter((wait) => !isPlain(wait));
  const cause = causes.find((wait) => !/argument/.test(wait.what)) ?? causes[0]; // waiting for arguments is not a root cause
  const transfers = waits.find((wait) => wait.what === "the network");
  const copy = spent.parts.find((part) => part.kind === "copy");
  const who = transfers?.function === "programs" ? "A program is" : "Workers are";
  if (transfers && (!tasks.running || share("copy") >= share("function"))) return [`${who} waiting for the network.`, `${transfers.why.split(/: | \(/)[1]}.`];
  if (share("copy") >= 0.2) return [`${percent(share("copy"))} of the time is spent on transfers between hosts.`, `Most recently ${copy.why}.`];
  if (share("starved") >= (cause ? 0.05 : 0.25))
    return [`${percent(share("starved"))} of the cores are idle with work queued.`, cause && `${cause.function} ${phrase(cause)}.`];
  const waiting = spent.parts.find((part) => part.kind === "waiting");
  if (share("waiting") >= 0.2 && share("waiting") > share("function"))
    return [`Running tasks wait ${percent(share("waiting"))} of the time, without using a CPU.`, `Most of all ${waiting.why.slice(0, 80)}.`];
  if (share("idle") > 0.5 && !tasks.queued && !silent.length) return "Tasks leave most cores idle: nothing is queued.";
  if (!first) return "No function has used a CPU in the last minute.";
  const most = `${percent(first.seconds / spent.core_s)} of the time with ${first.name.slice(0, 80)}.`;
  const unused = 1 - share("function");
  return unused > 0.2 ? `The cores were idle ${percent(unused)} of the time, and busy ${most}` : `The cores are busy, ${most}`;
}

function Spent({ now }) {
  const { spent } = now;
  const functions = spent.parts.filter((part) => part.kind === "function");
  const shown = functions.slice(0, 8);
  const rest = functions.slice(8);
  const others = { kind: "others", name: plural(rest.length, "other function"), seconds: rest.reduce((sum, part) => sum + part.seconds, 0) };
  const parts = [...shown, ...(rest.length ? [others] : []), ...spent.parts.filter((part) => part.kind !== "function")].filter((part) => part.seconds > 0);
  const total = spent.core_s || 1;
  const [said, reason] = [verdict(now)].flat();
  const look = (part) => (part.kind === "others" ? { background: "var(--rest)" } : fill(part));
  return html`<section>
    <${Head} title="CPU time in the last minute"><span>${plural(now.cpus.total, "core")}</span><//>
    <p class="verdict">${said} ${reason && html`<span>${reason}</span>`}</p>
    <div class="spent" aria-hidden="true">
      ${parts.map(
        (part) => html`<i key=${part.kind + nameOf(part)} title="${nameOf(part)}: ${percent(part.seconds / total)}"
          class="fill-${part.kind} ${part.seconds < 0.05 * total ? "thin" : ""}"
          style=${{ ...look(part), flexGrow: part.seconds / total }}>${part.seconds < 0.08 * total ? "" : nameOf(part)}</i>`,
      )}
    </div>
    <ul class="legend">
      ${parts.map(
        (part) => html`<li key=${part.kind + nameOf(part)}>
          <i class="swatch fill-${part.kind}" style=${look(part)}></i>
          <span title=${nameOf(part)}>${nameOf(part)}</span><b>${percent(part.seconds / total)}</b>
        </li>`,
      )}
    </ul>
  </section>`;
}

const Wait = ({ wait, now }) => html`<div class="row">
  <span class="number late">${large(wait.count)}</span>
  <span title=${wait.why}>
    ${wait.task_id ? html`<a class="name cut" href=${link("task", { id: wait.task_id })}>${wait.function}</a>` : html`<span class="name cut">${wait.function}</span>`}
    <span>${phrase(wait)}</span>
  </span>
  <span class="soft nowrap">${wait.since_s ? `for ${duration(now - wait.since_s)}` : ""}</span>
</div>`;

function Waits({ now }) {
  const causes = now.waits.filter((wait) => !isPlain(wait));
  const plain = now.waits.filter(isPlain);
  const names = plain.map((wait) => wait.function);
  return html`<section>
    <${Head} title="Waiting tasks" />
    ${now.waits.length === 0
      ? html`<p class="calm">${now.silent.length ? "Nothing is known to be waiting, but not every process has responded." : "Nothing is waiting."}</p>`
      : html`<ul class="found">
          ${causes.map((wait) => html`<li key=${wait.function + wait.what + wait.task_id}><${Wait} wait=${wait} now=${now.time_s} /></li>`)}
          ${plain.length > 0 &&
          html`<li key="core"><div class="row">
            <span class="number soft">${large(plain.reduce((sum, wait) => sum + wait.count, 0))}</span>
            <span><span>waiting for a free core</span> <span class="soft cut" title=${names.join(", ")}>${names.join(", ")}</span></span>
          </div></li>`}
        </ul>`}
  </section>`;
}

const on = (names) => {
  const shown = names.filter(Boolean);
  return shown.length ? `on ${shown.slice(0, 6).join(", ")}${shown.length > 6 ? ` and ${shown.length - 6} more` : ""}` : "here";
};

export function Failure({ row, now }) {
  const [open, set] = useKept(`failure ${row.function} ${row.error_type} ${row.at}`, false);
  return html`<details open=${open} onToggle=${(event) => set(event.target.open)}>
    <summary class="row">
      <span class="number bad">${large(row.count)}</span>
      <span>
        <span class="name cut">${row.function}</span>
        <span class="cut">${row.reason}</span>
        <span class="soft cut"><${Place} at=${row.at} /></span>
      </span>
      <span class="soft nowrap">${ago(row.last_s, now)}</span>
    </summary>
    <div class="more">
      <p class="soft">
        First ${clock(row.first_s)}, last ${clock(row.last_s)}, ${on(row.node_names)}.${" "}
        <a href=${link("task", { id: row.task_id })}>Open one of them</a>
      </p>
      <${Traceback} text=${row.error} />
    </div>
  </details>`;
}

const Failures = ({ now }) => html`<section>
  <${Head} title="Failures">
    ${now.failures.length > 0 && html`<span>${plural(now.failures.length, "cause")}</span>`}
  <//>
  ${now.failures.length === 0
    ? html`<p class="calm">${now.tasks.failed ? "The failure details have expired." : "No task has failed."}</p>`
    : html`<ul class="found">
        ${now.failures.map((row) => html`<li key=${row.function + row.error_type + row.at}><${Failure} row=${row} now=${now.time_s} /></li>`)}
      </ul>`}
</section>`;

const Functions = ({ now }) => html`<section>
  <${Head} title="Functions">${now.functions.length >= 50 && html`<span>those with unfinished tasks, and those that took the most time</span>`}<//>
  <div class="scroll"><table class="fold">
    <thead><tr>
      <th>Function</th><th style=${{ width: "18%" }}>Progress</th>
      ${["Done", "Running", "Queued", "Waiting", "Cancelled", "Failed", "Mean", "Longest", "Total", "Left"].map((name) => html`<th class="n">${name}</th>`)}
    </tr></thead>
    <tbody>
      ${now.functions.map((row) => {
        const all = row.done + row.running + row.queued + row.waiting + row.failed + row.cancelled + row.died || 1;
        const bad = row.failed + row.died;
        const part = (number, look, style) => number > 0 && html`<i class=${look} style=${{ ...style, flexGrow: number / all }}></i>`;
        return html`<tr key=${row.function}>
          <td class="name wide"><i class="swatch" style=${{ background: hue(row.function), marginRight: "9px" }}></i>
            <a class="mono" href=${link("tasks", { function: row.function })} title=${row.function}>${row.function}</a></td>
          <td class="wide"><div class="bar" role="img" aria-label="${percent(row.done / all)} done">
            ${part(row.done, "", { background: hue(row.function) })}${part(bad, "bad")}
            ${part(row.running, "running", { background: hue(row.function) })}${part(row.queued + row.waiting, "")}
          </div></td>
          <td class="n" data-name="done">${count(row.done)}</td>
          ${["running", "queued", "waiting", "cancelled"].map((key) => html`<td class="n ${row[key] ? "" : "soft gone"}" data-name=${key}>${count(row[key])}</td>`)}
          <td class="n ${bad ? "bad" : "soft gone"}" data-name="failed">${count(bad)}</td>
          <td class="n" data-name="mean">${row.mean_s ? duration(row.mean_s) : "–"}</td>
          <td class="n gone">${row.longest_s ? duration(row.longest_s) : "–"}</td>
          <td class="n gone">${row.total_s ? duration(row.total_s) : "–"}</td>
          <td class="n" data-name="left">${row.rest_s === 0 ? "–" : duration(row.rest_s)}</td>
        </tr>`;
      })}
    </tbody>
  </table></div>
</section>`;

export function Now() {
  const { data: now, error } = useAnswer("now", {}, { merge });
  if (now) giveHues(now.spent.parts.filter((part) => part.kind === "function").map((part) => part.name));
  useEffect(() => {
    document.title = now?.tasks.failed ? `${count(now.tasks.failed)} failed · zmesh` : "zmesh";
  }, [now?.tasks.failed]);
  if (!now) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  const busy = now.functions.length > 0;
  return html`
    <h1 class="hidden">Mesh overview</h1>
    <${Notice} text=${error} />
    <${Figures} now=${now} isStale=${Boolean(error)} />
    <${Gaps} of=${now} />
    ${!busy &&
    now.missing.length === 0 &&
    html`<${Empty} title="Nothing has run here yet"
      text="Save this as first.py and run it with python first.py. This page shows its calls as they run." code=${FIRST} />`}
    ${busy && html`<${Spent} now=${now} />`}
    ${busy &&
    now.lanes.rows.length > 0 &&
    html`<section>
      <${Head} title="Workers in the last 30 seconds">
        <span>${now.lanes.more ? html`${now.lanes.rows.length} of ${count(now.lanes.rows.length + now.lanes.more)}; <a href="#/hosts">all hosts</a>` : "one row per worker"}</span>
      <//>
      <${Lanes} lanes=${now.lanes} />
    </section>`}
    ${busy && html`<div class="pair"><${Failures} now=${now} /><${Waits} now=${now} /></div>`}
    ${busy && html`<${Functions} now=${now} />`}
    ${report && html`<p class="soft">Generated ${new Date(1000 * now.time_s).toLocaleString("en-GB")}.</p>`}
  `;
}
