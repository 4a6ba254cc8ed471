// The task list by state and function, and the details of one task.

import { clockNow, report, useAnswer } from "zmesh/ask";
import { ago, clock, count, duration, plural } from "zmesh/format";
import { Copy, Empty, Gaps, Head, Notice, Place, State, Traceback, html, link, reasonOf } from "zmesh/parts";
import { Stack } from "zmesh/hosts";
import { LogLines } from "zmesh/logs";
import { FIRST } from "zmesh/now";

const STATES = ["", "FAILED", "RUNNING", "QUEUED", "WAITING", "FINISHED", "CANCELLED"];

const ROWS_MAX = 2000;

const stateOf = (row) => (row.state === "RUNNING" && row.waits_for ? "PAUSED" : row.state);

const runtime = (row, now) => (row.started_s === null ? "–" : duration((row.ended_s ?? now) - row.started_s));

// Collapse identical waiting tasks into one row with a count.
const folded = (rows) => {
  const found = [];
  for (const row of rows) {
    const last = found.at(-1);
    const same = last && !row.started_s && ["state", "function", "name", "waits_for", "error"].every((key) => last[key] === row[key]);
    if (same) found[found.length - 1] = { ...last, count: last.count + row.count };
    else found.push(row);
  }
  return found;
};

export function Tasks({ query }) {
  const [state, name] = [query.get("state") ?? "", query.get("function") ?? ""];
  const given = { state, function: name, node: query.get("node") ?? "", limit: Number(query.get("limit")) || 100 };
  const { data, error } = useAnswer("tasks", given, { seconds: 2 });
  const at = (change) => link("tasks", { ...Object.fromEntries(query), ...change });
  const now = clockNow();
  return html`
    <section>
      <${Head} title=${name ? html`Calls of <code>${name.slice(0, 200)}</code>` : "Tasks"}>
        ${name && html`<a href=${at({ function: "" })}>all functions</a>`}
      <//>
      <nav class="tools chips" aria-label="State">
        ${STATES.map((one) => html`<a href=${at({ state: one })} aria-current=${one === state ? "true" : undefined}>${one ? one.toLowerCase() : "all"}</a>`)}
      </nav>
      <${Notice} text=${error} />
      ${data && html`<${Gaps} of=${data} />`}
      ${data?.rows.length === 0 &&
      (state || name
        ? html`<p class="calm">No ${state ? `${state.toLowerCase()} ` : ""}tasks${name ? " of this function" : ""}.</p>`
        : html`<${Empty} title="No tasks yet" text="Each call of a function with @zmesh.remote is a task." code=${FIRST} />`)}
      ${data?.rows.length > 0 &&
      html`<div class="scroll"><table class="fold">
        <thead><tr><th>State</th><th>Function</th><th>Details</th><th>Host</th><th class="n">Duration</th><th class="n">Finished</th></tr></thead>
        <tbody>
          ${(state ? data.rows : folded(data.rows)).map((row) => {
            const says = row.reason || reasonOf(row.function, row.waits_for);
            return html`<tr key=${row.task_id + row.attempt + row.started_s}>
              <td><${State} of=${stateOf(row)} /></td>
              <td class="name"><a class="mono" href=${link("task", { id: row.task_id })}>${row.name || row.function}</a>${row.count > 1 && html` <span class="soft">× ${count(row.count)}</span>`}</td>
              <td class="text ${row.error ? "wide" : says ? "soft" : "gone"}" title=${says}>${says}</td>
              <td class="nowrap">${row.node_name}${row.pid ? html` <span class="soft">${row.pid}</span>` : ""}</td>
              <td class="n ${row.started_s ? "" : "gone"}">${runtime(row, now)}</td>
              <td class="n soft">${row.ended_s ? ago(row.ended_s, now) : ""}</td>
            </tr>`;
          })}
        </tbody>
      </table></div>`}
      ${data?.more > 0 &&
      html`<p class="soft" style=${{ marginTop: "12px" }}>${plural(data.more, "more task")}.
        ${!report && given.limit < ROWS_MAX && html` <a href=${at({ limit: Math.min(ROWS_MAX, 2 * given.limit) })}>Show more</a>`}
        ${given.limit >= ROWS_MAX && html` Choose a state or function, or use <code>zmesh tasks --limit</code>.`}</p>`}
    </section>
  `;
}

// A task's waiting, queued and running phases. Each is as wide as its duration, but at least fits its label.
const Steps = ({ task, now }) => {
  const end = task.ended_s ?? now;
  const steps = [];
  if (task.submitted_s !== null) steps.push(["wait", "waited", (task.started_s ?? end) - task.submitted_s, `submitted ${clock(task.submitted_s)}`]);
  if (task.started_s !== null) {
    const word = task.state === "RUNNING" ? "running for" : "ran";
    const then = task.ended_s ? `finished ${clock(task.ended_s)}` : `since ${clock(task.started_s)}`;
    steps.push([task.state === "FAILED" ? "failed" : "run", word, end - task.started_s, then]);
  }
  const all = steps.reduce((sum, step) => sum + step[2], 0) || 1;
  return html`<ol class="steps">
    ${steps.map(([look, word, seconds, then]) => html`<li class=${look} style=${{ flexGrow: Math.max(0.12, seconds / all) }}><i></i>${word} ${duration(seconds)}<br /><span class="soft">${then}</span></li>`)}
  </ol>`;
};

const POST_MORTEM = `ZMESH_POST_MORTEM=1 python your_program.py
zmesh debug  # in another terminal`;

const Printed = ({ id }) => {
  const { data } = useAnswer("logs", { task: id, tail: 100 }, { seconds: 2 });
  return data?.rows.length > 0 && html`<section><${Head} title="Output" /><${LogLines} rows=${data.rows} /></section>`;
};

export function Task({ query }) {
  const id = query.get("id") ?? "";
  const { data: task, error } = useAnswer("task", { task_id: id });
  if (!task) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  if (!task.task_id)
    return html`<${Empty} title="This task's record has expired"
      text="Workers keep only their most recent runs, and keep failures the longest. The Tasks tab lists the newest tasks." code="zmesh tasks" />`;
  const now = clockNow();
  const other = (name, value) => value && html`<div><dt>${name}</dt><dd>${value}</dd></div>`;
  return html`
    <section>
      <div class="head">
        <h1 class="mono">${(task.name || task.function).slice(0, 300)}</h1>
        <${State} of=${stateOf(task)} />
      </div>
      <${Notice} text=${error} />
      ${task.why?.length > 0 &&
      html`<${Copy} text=${task.why.join("\n")} />`}
      <${Steps} task=${task} now=${now} />
    </section>
    ${task.error &&
    html`<section><${Head} title="Error" /><${Traceback} text=${task.error} /></section>`}
    <dl class="facts">
      ${other(task.state === "FAILED" ? "Failed because of it" : "Awaited by", task.next?.length > 0 && task.next.map((one) => html`<a class="mono" href=${link("task", { id: one.task_id })}>${one.function}</a>${one.count > 1 && html` <span class="soft">× ${count(one.count)}</span>`} `))}
      ${other("Called with", task.arguments && html`<code>${task.arguments}</code>`)}
      ${other("Host", task.pid > 0 && `${task.node_name || "this host"}, pid ${task.pid}`)} ${other("Submitted at", task.made_at && html`<code><${Place} at=${task.made_at} /></code>`)}
      ${other("Attempt", task.attempt + 1)} ${other("Task", html`<code>${task.task_id}</code>`)}
      ${other("Actor", task.actor_id && html`<a class="mono" href=${link("actors", { id: task.actor_id })}>${task.actor_id}</a>`)}
      ${other("Submitted by", task.parent_id && html`<a class="mono" href=${link("task", { id: task.parent_id })}>${task.parent_id.slice(0, 12)}…</a>`)}
    </dl>
    ${task.attempts?.length > 1 &&
    html`<section>
      <${Head} title="Attempts" />
      <div class="scroll"><table class="fold">
        <thead><tr><th>State</th><th>Host</th><th class="n">Duration</th><th>Details</th></tr></thead>
        <tbody>
          ${task.attempts.map((row) => html`<tr><td><${State} of=${row.state} /></td><td>${row.pid ? `${row.node_name} pid ${row.pid}` : "–"}</td><td class="n">${runtime(row, now)}</td><td class="text">${row.reason}</td></tr>`)}
        </tbody>
      </table></div>
    </section>`}
    <${Printed} id=${id} />
    ${task.state === "RUNNING" && task.pid > 0 && !report && html`<section><${Stack} worker=${task} /></section>`}
    ${task.state === "FAILED" &&
    task.started_s !== null &&
    html`<section>
      <${Head} title="Debug it"><span>a task that raises then waits in the debugger, with its variables</span><//>
      <${Copy} text=${POST_MORTEM} />
    </section>`}
  `;
}
