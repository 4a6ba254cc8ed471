// A flame graph of the workers' stacks, sampled at 100 Hz.

import { useMemo, useState } from "preact/hooks";
import { ask, useAnswer } from "zmesh/ask";
import { duration, percent } from "zmesh/format";
import { Empty, Head, Notice, html, useKept } from "zmesh/parts";

const ROW = 22;

// Merge the samples of all workers into one tree: {name, seconds, children, depth}.
function tree({ shared, profiles }) {
  const root = { name: "all", seconds: 0, children: new Map() };
  for (const profile of profiles)
    profile.samples.forEach((stack, at) => {
      let node = root;
      const weight = profile.weights[at] * (profile.unit === "milliseconds" ? 0.001 : 1);
      root.seconds += weight;
      for (const frame of stack) {
        const { name, file = "", line = "" } = shared.frames[frame];
        if (!node.children.has(frame)) node.children.set(frame, { name, where: file && `${file}:${line}`, seconds: 0, children: new Map() });
        node = node.children.get(frame);
        node.seconds += weight;
      }
    });
  return root;
}

const flat = (node, from, whole, depth, found) => {
  let left = from;
  for (const child of [...node.children.values()].sort((a, b) => b.seconds - a.seconds)) {
    if (child.seconds / whole > 0.002) found.push([child, left / whole, child.seconds / whole, depth]);
    flat(child, left, whole, depth + 1, found);
    left += child.seconds;
  }
  return found;
};

export function Profile() {
  const [state, set] = useState({});
  const [data, keep] = useKept("profile", null);
  const root = useMemo(() => data && tree(data), [data]);
  const [seconds, wait] = useKept("seconds of a profile", 5);
  const [focus, look] = useState(null);
  useAnswer("hosts", {}, { seconds: 3 }); // keeps the live indicator up to date
  const start = () => {
    set({ busy: true });
    look(null);
    ask("profile", { seconds }).then((fresh) => (keep(fresh), set({})), (error) => set({ error: error.message }));
  };
  const top = focus ?? root;
  const bars = top ? flat({ children: new Map([[0, top]]) }, 0, top.seconds, 0, []) : [];
  const save = () => {
    const file = URL.createObjectURL(new Blob([JSON.stringify(data)], { type: "application/json" }));
    Object.assign(document.createElement("a"), { href: file, download: "zmesh.speedscope.json" }).click();
  };
  return html`<section>
    <${Head} title="Where the code spends CPU time" />
    <div class="tools">
      <button onClick=${start} disabled=${state.busy}>${state.busy ? `Sampling for ${seconds} s…` : "Sample stacks"}</button>
      <label>for <select value=${seconds} onChange=${(event) => wait(Number(event.target.value))}>${[2, 5, 15].map((one) => html`<option value=${one}>${one} s</option>`)}</select></label>
      ${data && html`<button onClick=${save}>Save for speedscope</button>`} ${focus && html`<button onClick=${() => look(null)}>Show all</button>`}
    </div>
    <${Notice} text=${state.error} />
    ${root && root.seconds === 0 && html`<p class="calm">No task used a CPU while sampling. Stack, under Hosts, shows where one waits.</p>`}
    ${!root && !state.busy && !state.error && html`<${Empty} title="No profile yet" text="Workers sample their own stacks 100 times per second, without a debugger or special privileges. To profile from a shell:" code="zmesh profile --seconds 5 -o profile.speedscope.json" />`}
    ${bars.length > 0 &&
    html`<div class="flame" style=${{ height: `${ROW * (1 + Math.max(...bars.map((bar) => bar[3])))}px` }}>
      ${bars.map(([node, left, width, depth]) => {
        const text = `${node.name} ${node.where ?? ""} ${duration(node.seconds)}, ${percent(node.seconds / root.seconds)}`;
        const style = { left: `${100 * left}%`, width: `calc(${100 * width}% - 1px)`, top: `${depth * ROW}px`, background: `var(--f${depth % 2 ? 4 : 0})` };
        return html`<button title=${text} style=${style} onClick=${() => look(node)}>${width > 0.03 ? text : ""}</button>`;
      })}
    </div>`}
  </section>`;
}
