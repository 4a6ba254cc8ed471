// Running and finished programs, and the autoscaling pools.

import { clockNow, useAnswer } from "zmesh/ask";
import { ago, count, duration } from "zmesh/format";
import { Empty, Head, Notice, Spark, State, html, shortId, useKept } from "zmesh/parts";
import { FIRST } from "zmesh/now";

const POLLS = 300; // polls shown in the chart of a search

// Keep each search's best value from recent polls, for its chart.
const remember = (last, fresh) => {
  const past = new Map((last?.searches ?? []).map((one) => [one.name, one.past ?? [one.best]]));
  const searches = (fresh.searches ?? []).map((one) => ({ ...one, past: [...(past.get(one.name) ?? []), one.best].slice(-POLLS) }));
  return { ...fresh, searches, served: sinceLast(last?.served, fresh.served), looked: clockNow(), span: last ? clockNow() - last.looked : 0 };
};

// The requests that each deployment has handled since the previous poll.
const sinceLast = (last, fresh) => {
  const before = new Map((last ?? []).map((one) => [`${one.application}/${one.deployment}`, one]));
  return (fresh ?? []).map((one) => {
    const old = before.get(`${one.application}/${one.deployment}`);
    const grown = old && old.answered < one.answered; // otherwise latencies come from the cumulative counts
    return {
      ...one,
      fresh: old ? Math.max(0, one.answered - old.answered) : null,
      recent: one.times.map(([bound, number], at) => [bound, grown ? number - (old.times[at]?.[1] ?? 0) : number]),
    };
  });
};

// The upper bound of the histogram bucket that contains a quantile.
const within = (times, share) => {
  let left = share * times.reduce((sum, [, number]) => sum + number, 0);
  if (!left) return "–";
  const found = times.find(([, number]) => (left -= number) <= 0);
  return `< ${found[0] < 1 ? `${Number((1000 * found[0]).toPrecision(3))} ms` : `${found[0]} s`}`;
};

const Served = ({ of: one, span }) => html`<tr>
  <td class="name"><code>${one.application}</code></td>
  <td><code>${one.deployment}</code></td>
  <td class="text"><${State} of=${one.status} />${one.message && html`<br /><span class="soft" title=${one.message}>${one.message}</span>`}</td>
  <td class="n" data-name="replicas">${count(one.replicas)}</td>
  <td class="n" data-name="hosts">${count(one.hosts)}</td>
  <td class="n" data-name="requests/s">${one.fresh === null || !span ? "–" : count(Math.round(one.fresh / span))}</td>
  <td class="n" data-name="p50 latency">${within(one.recent ?? one.times, 0.5)}</td>
  <td class="n" data-name="p95 latency">${within(one.recent ?? one.times, 0.95)}</td>
  <td class="n" data-name="requests">${count(one.answered)}</td>
  <td class="n ${one.failed ? "bad" : ""}" data-name="failed">${count(one.failed)}</td>
</tr>`;

// Normalize values to the range from 0 (worst) to 1 (best).
const climb = ({ best, past = [best], mode }) => {
  const known = past.filter((value) => value !== null).map((value) => (mode === "min" ? -value : value));
  const [low, high] = [Math.min(...known), Math.max(...known)];
  return known.map((value) => (high > low ? (value - low) / (high - low) : 0.5));
};

const Search = ({ of: one, now }) => {
  const done = one.ended + one.failed;
  const all = one.planned ?? done + one.running;
  const part = (number, name = "", background = "var(--soft)") => number > 0 && html`<i class=${name} style=${{ flexGrow: number, background }}></i>`;
  return html`<tr>
    <td class="name"><code>${one.name}</code>${one.ended_s && html` <span class="soft">ended ${ago(one.ended_s, now)}</span>`}</td>
    <td class="n" data-name="trials">${count(done)}${one.planned === null ? "" : ` of ${count(one.planned)}`}</td>
    <td class="wide" style=${{ width: "20%" }}><div class="bar">
      ${part(one.ended)}${part(one.failed, "bad", "")}${part(one.running, "running")}${part(all - done - one.running, "", "")}
    </div></td>
    <td class="n ${one.failed ? "bad" : ""}" data-name="failed">${count(one.failed)}</td>
    <td class="n" data-name="best">${one.best === null ? "–" : `${one.metric === "_metric" ? "" : `${one.metric} `}${Number(one.best.toPrecision(4))}`}</td>
    <td class="wide" style=${{ width: "25%" }}><${Spark} values=${climb(one)} label="best result over time" /></td>
  </tr>`;
};

function Job({ of: job, now }) {
  const [open, set] = useKept(`job ${job.id}`, false);
  const called = job.name && !job.command.includes(job.name) && html`${job.name} `;
  const name = html`${called}<code title=${job.command}>${job.command || job.id}</code>`;
  return html`
    <tr>
      <td><${State} of=${job.state} /></td>
      <td class="name"><code>${job.id === job.program ? shortId(job.id) : job.id}</code></td>
      <td class="text wide">${job.tail ? html`<button class="plain" aria-expanded=${open} onClick=${() => set(!open)}>${name}</button>` : name}
        ${job.attempt > 0 && html`<span class="soft"> run ${job.attempt + 1}</span>`}
        ${job.why && html`<br /><span class=${job.state === "FAILED" ? "bad" : "soft"}>${job.why}</span>`}</td>
      <td>${job.node_name}</td>
      <td class="soft nowrap">${job.started_s ? ago(job.started_s, now) : "not yet"}</td>
      <td class="n" data-name="ran">${job.started_s ? duration((job.ended_s ?? now) - job.started_s) : "–"}</td>
      <td class="n ${job.exit_code ? "bad" : ""}" data-name="exit code">${job.exit_code ?? "–"}</td>
    </tr>
    ${open && html`<tr class="opened"><td colspan="7"><pre>${job.tail}</pre></td></tr>`}
  `;
}

const Pool = ({ of: one }) => html`<tr>
  <td class="name"><code>${one.name}</code></td>
  <td class="n" data-name="size limits">${one.min} to ${one.max}</td>
  <td class="n" data-name="starting">${count(one.states.ordered ?? 0)}</td>
  <td class="n" data-name="up">${count(one.states.up ?? 0)}</td>
  <td class="n" data-name="leaving">${count((one.states.leaving ?? 0) + (one.states.stopping ?? 0))}</td>
  <td class="text wide">${one.why}${one.why && one.said && html`<br />`}<span class="bad">${one.said}</span></td>
</tr>`;

export function Jobs() {
  const { data, error } = useAnswer("jobs", {}, { seconds: 2, merge: remember });
  if (!data) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  const now = clockNow();
  return html`
    <${Notice} text=${error} />
    <section>
      <${Head} title="Programs and jobs" />
      ${data.rows.length === 0
        ? html`<${Empty} title="No program is using this mesh" text="A program connects with its first zmesh call and disconnects when it exits." code=${FIRST} />`
        : html`<div class="scroll"><table class="fold">
            <thead><tr><th>State</th><th>ID</th><th>Program</th><th>Host</th><th>Started</th><th class="n">Ran for</th><th class="n">Exit code</th></tr></thead>
            <tbody>
              ${data.rows.map((job) => html`<${Job} key=${job.id} of=${job} now=${now} />`)}
            </tbody>
          </table></div>`}
    </section>
    ${data.pools?.length > 0 &&
    html`<section>
      <${Head} title="Pools"><span>the mesh starts these hosts when work is waiting and stops them when they are idle</span><//>
      <div class="scroll"><table class="fold">
        <thead><tr><th>Pool</th><th class="n">Size limits</th><th class="n">Starting</th><th class="n">Up</th><th class="n">Leaving</th><th>Details</th></tr></thead>
        <tbody>${data.pools.map((one) => html`<${Pool} key=${one.name} of=${one} />`)}</tbody>
      </table></div>
    </section>`}
    ${data.served?.length > 0 &&
    html`<section>
      <${Head} title="Deployments" />
      <div class="scroll"><table class="fold">
        <thead><tr><th>Application</th><th>Deployment</th><th>Health</th><th class="n">Replicas</th><th class="n">Hosts</th><th class="n">Requests/s</th>
          <th class="n">p50 latency</th><th class="n">p95 latency</th><th class="n">Requests</th><th class="n">Failed</th></tr></thead>
        <tbody>${data.served.map((one) => html`<${Served} key=${`${one.application}/${one.deployment}`} of=${one} span=${data.span} />`)}</tbody>
      </table></div>
    </section>`}
    ${data.searches?.length > 0 &&
    html`<section>
      <${Head} title="Hyperparameter searches"><span>the line is the best result since this page was opened</span><//>
      <div class="scroll"><table class="fold">
        <thead><tr><th>Search</th><th class="n">Trials</th><th></th><th class="n">Failed</th><th class="n">Best</th><th></th></tr></thead>
        <tbody>${data.searches.map((one) => html`<${Search} key=${one.name} of=${one} now=${now} />`)}</tbody>
      </table></div>
    </section>`}
    ${data.operators?.length > 0 &&
    html`<section>
      <${Head} title="Datasets"><span>if blocks are waiting and nothing is running, the next operator is too slow or the store is full</span><//>
      <div class="scroll"><table class="fold">
        <thead><tr><th>Operator</th><th class="n">Tasks done</th><th class="n">Running</th><th class="n">Waiting blocks</th></tr></thead>
        <tbody>
          ${data.operators.map(
            (one) => html`<tr key=${one.name}>
              <td class="name"><code>${one.name}</code></td>
              <td class="n" data-name="done">${count(one.done)}</td>
              <td class="n" data-name="running">${count(one.running)}</td>
              <td class="n" data-name="waiting">${count(one.waiting)}</td>
            </tr>`,
          )}
        </tbody>
      </table></div>
    </section>`}
  `;
}
