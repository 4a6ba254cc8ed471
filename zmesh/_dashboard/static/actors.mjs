// The actors, with those that are not alive first. A row expands to show the actor's output.

import { clockNow, useAnswer } from "zmesh/ask";
import { count, duration, plural } from "zmesh/format";
import { Stack } from "zmesh/hosts";
import { LogLines } from "zmesh/logs";
import { Empty, Gaps, Head, Notice, State, html, link, shortId, useKept } from "zmesh/parts";

const FIRST = `@zmesh.remote
class Counter:
    def add(self, amount): ...

counter = Counter.remote()`;

function Details({ of: actor }) {
  const { data } = useAnswer("logs", { actor: actor.actor_id, tail: 100 }, { seconds: 2 });
  return html`<tr class="opened"><td colspan="7">
    <p><a href=${link("tasks", { function: actor.class_name })}>Calls of ${actor.class_name}</a></p>
    ${data?.rows.length > 0 ? html`<${LogLines} rows=${data.rows} />` : html`<p class="soft">It has printed nothing.</p>`}
    ${actor.state === "ALIVE" && html`<${Stack} worker=${actor} />`}
  </td></tr>`;
}

function Actor({ of: actor, now, isChosen }) {
  const [open, set] = useKept(`actor ${actor.actor_id}`, isChosen);
  const doing = actor.runs ? `running ${actor.runs} for ${duration(now - actor.since_s)}` : "";
  return html`
    <tr>
      <td><${State} of=${actor.state} /></td>
      <td class="name"><button class="plain mono" aria-expanded=${open} onClick=${() => set(!open)}>${actor.class_name}</button>
        <span class="soft"> ${shortId(actor.actor_id)}</span></td>
      <td class="name ${actor.name ? "" : "gone"}">${actor.name}</td>
      <td class="nowrap">${actor.node_name}${actor.pid ? html` <span class="soft">${actor.pid}</span>` : ""}</td>
      <td class="n ${actor.restarts ? "bad" : "soft"}" data-name="restarts">${count(actor.restarts)}</td>
      <td class="n" data-name="unfinished calls">${count(actor.calls)}</td>
      <td class="text wide soft" title=${actor.why}>${actor.why.replace(/^actor .*? is dead: /, "") || doing}</td>
    </tr>
    ${open && html`<${Details} of=${actor} />`}
  `;
}

export function Actors({ query }) {
  const chosen = query.get("id");
  const { data, error } = useAnswer("actors", { limit: chosen ? 100000 : 500 }, { seconds: 2 });
  if (!data) return error ? html`<${Notice} text=${error} />` : html`<p class="soft">Loading from the mesh…</p>`;
  const rows = data.rows.filter((actor) => !chosen || actor.actor_id === chosen);
  const now = clockNow();
  return html`<section>
    <${Head} title="Actors">${chosen ? html`<a href=${link("actors")}>all actors</a>` : html`<span>of the programs that are running, and detached ones</span>`}<//>
    <${Notice} text=${error} />
    <${Gaps} of=${data} />
    ${rows.length === 0
      ? html`<${Empty} title="No actors" text="Each instance of a class with @zmesh.remote is an actor." code=${FIRST} />`
      : html`<div class="scroll"><table class="fold">
          <thead><tr><th>State</th><th>Class</th><th>Name</th><th>Host</th><th class="n">Restarts</th><th class="n">Unfinished calls</th><th>Details</th></tr></thead>
          <tbody>${rows.map((actor) => html`<${Actor} key=${actor.actor_id} of=${actor} now=${now} isChosen=${Boolean(chosen)} />`)}</tbody>
        </table></div>`}
    ${data.more > 0 && html`<p class="soft">${plural(data.more, "more actor")}: <code>zmesh actors --limit</code> lists them.</p>`}
  </section>`;
}
