// Live task output, newest last. Scrolling up pauses it.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { report, useAnswer } from "zmesh/ask";
import { clock, count } from "zmesh/format";
import { Empty, Notice, html } from "zmesh/parts";

const KEPT = 5000;
const merge = (last, fresh) => ({ ...fresh, rows: [...last.rows, ...fresh.rows].slice(-KEPT) });

// Colours and weights as classes; every other escape sequence is dropped.
export function ansi(text) {
  const parts = [];
  let codes = [];
  const pattern = /\x1b\[([\d;]*)([A-Za-z])|\x1b[\]P][^\x07\x1b]*(?:\x07|\x1b\\)?|\x1b./g;
  let at = 0;
  const push = (piece) => piece && parts.push(codes.length ? html`<span class=${codes.map((code) => `a${code}`).join(" ")}>${piece}</span>` : piece);
  for (const found of text.matchAll(pattern)) {
    push(text.slice(at, found.index));
    at = found.index + found[0].length;
    if (found[2] !== "m") continue;
    for (const code of (found[1] || "0").split(";").map(Number)) codes = code === 0 ? [] : [...codes, code].slice(-4);
  }
  push(text.slice(at));
  return parts;
}

const cut = (text) => (text.length > 4000 ? `${text.slice(0, 4000)} … ${count(text.length - 4000)} more characters` : text);

export const LogLines = ({ rows }) => html`<ol class="log short">
  ${rows.map((row) => html`<li class=${row.stream}>
    <time>${clock(row.time_s)}</time>
    <span class="from" title="${row.function}, ${row.node_name} pid ${row.pid}">${row.function} ${row.pid}</span>
    <span class="text">${ansi(cut(row.text))}</span>
  </li>`)}
</ol>`;

export function Logs({ query, search }) {
  const text = query.get("q") ?? "";
  const given = { grep: text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), function: query.get("function") ?? "", node: query.get("node") ?? "", tail: 500 };
  const { data, error } = useAnswer("logs", given, { merge });
  const [paused, pause] = useState(false);
  const list = useRef();
  useLayoutEffect(() => {
    const box = list.current;
    if (box && !paused) box.scrollTop = box.scrollHeight;
  }, [data, paused]);
  const scrolled = ({ currentTarget: box }) => pause(box.scrollHeight - box.scrollTop - box.clientHeight > 40);
  const filtered = given.grep || given.function || given.node;
  const rows = data?.rows ?? [];
  return html`<section>
    <h1 class="hidden">Logs</h1>
    <div class="tools">
      <input type="search" aria-label="Search lines" placeholder="text in the line" value=${text} onInput=${search} />
      <input aria-label="Function" placeholder="function" value=${given.function} onInput=${(event) => search(event, "function")} />
      <input aria-label="Host" placeholder="host" value=${given.node} onInput=${(event) => search(event, "node")} />
      ${paused && html`<button onClick=${() => pause(false)}>Paused: resume</button>`}
    </div>
    <${Notice} text=${error} />
    ${data &&
    rows.length === 0 &&
    (filtered
      ? html`<p class="calm">No lines match.</p>`
      : html`<${Empty} title="No task has printed anything" text="The output and log messages of tasks on all hosts appear here, in colour." code=${'@zmesh.remote\ndef work(name):\n    print("reading", name)'} />`)}
    ${rows.length > 0 &&
    html`<ol class="log where" ref=${list} onScroll=${report ? undefined : scrolled} tabindex="0" aria-label="Log lines, newest last">
      ${rows.map((row, at) => html`<li key=${`${row.time_s} ${row.pid} ${at}`} class=${row.stream}>
        <time>${clock(row.time_s)}</time>
        <span class="from" title=${row.function}>${row.function}</span>
        <span class="from">${row.node_name} ${row.pid}</span>
        <span class="text">${ansi(cut(row.text))}</span>
      </li>`)}
    </ol>`}
  </section>`;
}
