// The page's frame: tabs, the live indicator, the theme, keyboard shortcuts, and routing by URL.

import { render } from "preact";
import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { Actors } from "zmesh/actors";
import { pulse, report } from "zmesh/ask";
import { clock, duration } from "zmesh/format";
import { Hosts } from "zmesh/hosts";
import { Jobs } from "zmesh/jobs";
import { Logs } from "zmesh/logs";
import { Memory } from "zmesh/memory";
import { Now } from "zmesh/now";
import { html } from "zmesh/parts";
import { Profile } from "zmesh/profile";
import { Task, Tasks } from "zmesh/tasks";

const TABS = { "": "Now", tasks: "Tasks", actors: "Actors", hosts: "Hosts", memory: "Memory", logs: "Logs", jobs: "Jobs", profile: "Profile" };
const SCREENS = { "": Now, tasks: Tasks, task: Task, actors: Actors, hosts: Hosts, memory: Memory, logs: Logs, jobs: Jobs, profile: Profile };

const address = () => {
  const [screen, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  return { screen: screen in SCREENS ? screen : "", query: new URLSearchParams(query) };
};

// Store a search field in the URL, without adding a history entry for each keystroke.
const search = (event, key = "q") => {
  const { screen, query } = address();
  query.set(key, event.target.value);
  if (!event.target.value) query.delete(key);
  history.replaceState(null, "", `#/${screen}?${query}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
};

const kept = (value) => {
  try {
    if (value === undefined) return localStorage.getItem("theme") ?? "";
    return localStorage.setItem("theme", value);
  } catch {
    return ""; // storage is disabled
  }
};

const turn = () => {
  const root = document.documentElement;
  const dark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = dark ? "light" : "dark";
  kept(root.dataset.theme);
  dispatchEvent(new Event("themechange"));
};

const Live = () => {
  const [, tell] = useState();
  useEffect(() => {
    pulse.tell = tell;
  }, []);
  if (report) return html`<span class="live">Report of ${clock(report.made_s, false)}</span>`;
  if (pulse.error) return html`<span class="live off" role="status"><i></i>${pulse.at ? `no response for ${duration((Date.now() - pulse.at) / 1000)}` : "no response"}</span>`;
  if (!pulse.at) return html`<span class="live">connecting…</span>`;
  return html`<span class="live" title="refreshes every second while this tab is visible"><i></i>live</span>`;
};

const MARK = html`<svg width="22" height="22" viewBox="0 0 22 22" aria-hidden="true" fill="none" stroke="currentColor" stroke-width="1.6">
  <path d="M4 5h14L4 17h14" stroke-linejoin="round" />
  ${[[4, 5], [18, 5], [4, 17], [18, 17]].map(([x, y]) => html`<circle cx=${x} cy=${y} r="2.4" fill="currentColor" stroke="none" />`)}
</svg>`;

const HALF = html`<svg width="16" height="16" viewBox="0 0 16 16" aria-hidden="true"><circle cx="8" cy="8" r="6.2" fill="none" stroke="currentColor" stroke-width="1.5" /><path d="M8 2a6 6 0 0 1 0 12z" fill="currentColor" /></svg>`;

function App() {
  const [{ screen, query }, go] = useState(address);
  useEffect(() => {
    const changed = () => go(address());
    const scrolled = () => history.replaceState({ top: scrollY }, "");
    history.scrollRestoration = "manual";
    addEventListener("click", scrolled, true);
    const typed = (event) => {
      if (event.ctrlKey || event.metaKey || event.altKey || /INPUT|SELECT|TEXTAREA/.test(event.target.tagName)) return;
      const tab = Object.keys(TABS)[Number(event.key) - 1];
      if (tab !== undefined) location.hash = `#/${tab}`;
      const field = event.key === "/" && document.querySelector("input[type=search]");
      if (field) event.preventDefault(), field.focus();
    };
    addEventListener("hashchange", changed);
    addEventListener("keydown", typed);
    return () => {
      removeEventListener("click", scrolled, true);
      removeEventListener("hashchange", changed);
      removeEventListener("keydown", typed);
    };
  }, []);
  useLayoutEffect(() => {
    scrollTo(0, history.state?.top ?? 0);
    if (screen) document.title = `${TABS[screen] ?? "Task"} · zmesh`;
  }, [screen, query.get("id")]);
  const Screen = SCREENS[screen];
  const here = screen === "task" ? "tasks" : screen;
  const tabs = Object.entries(TABS).filter(([name]) => !report || name !== "profile");
  return html`
    <a class="skip" href="#main" onClick=${(event) => (event.preventDefault(), document.querySelector("main").focus())}>Skip to content</a>
    <header class="top">
      <a class="mark" href="#/">${MARK}zmesh</a>
      <nav class="tabs" aria-label="Screens">
        ${tabs.map(([name, title], at) => html`<a href="#/${name}" title="key ${at + 1}" aria-current=${name === here ? "page" : undefined}>${title}</a>`)}
      </nav>
      <${Live} />
      <button class="theme" onClick=${turn} aria-label="Switch theme" title="Switch between light and dark">${HALF}</button>
    </header>
    <main tabindex="-1"><${Screen} query=${query} search=${search} /></main>
  `;
}

if (kept()) document.documentElement.dataset.theme = kept();
if (location.search.includes("token=")) history.replaceState(null, "", location.pathname + location.hash); // the cookie has it
render(html`<${App} />`, document.getElementById("app"));
