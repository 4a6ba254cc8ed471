// Fetches data: from the server once a second while the tab is visible, or from the snapshot embedded in a report.

import { useEffect, useState } from "preact/hooks";

const inside = document.getElementById("data");
const answers = inside && JSON.parse(inside.textContent);
export const report = answers && answers.report; // {"made_s": ...}; null on a served page

const filtered = (path, given) => {
  if (path === "task") return answers.details[given.task_id] ?? {};
  if (given.actor) return { rows: [] };
  if (given.task) return { rows: answers.details[given.task]?.logs ?? [] };
  const answer = answers[path] ?? { rows: [] };
  if (path !== "tasks" && path !== "logs") return answer;
  const wanted = Object.entries(given).filter(([key, value]) => value && ["state", "function", "node"].includes(key));
  const fits = (row) => wanted.every(([key, value]) => row[key] === value) && new RegExp(given.grep ?? "").test(row.text ?? "");
  return { ...answer, rows: answer.rows.filter(fits) };
};

export async function ask(path, given = {}) {
  if (answers) return filtered(path, given);
  const query = new URLSearchParams(Object.entries(given).filter(([, value]) => value !== "" && value !== undefined));
  const reply = await fetch(`api/v1/${path}?${query}`, { signal: AbortSignal.timeout(1000 * (15 + (given.seconds ?? 0))) });
  const answer = await reply.json().catch(() => null);
  if (!answer && reply.ok) throw new TypeError("the response was truncated"); // the dashboard exited in the middle of a response
  if (reply.status === 401) throw new Error("The dashboard has been restarted with another token. Open the address that zmesh dashboard has printed.");
  if (!reply.ok) throw Object.assign(new Error(answer?.error ?? `the dashboard returned status ${reply.status}`), { isRefusal: reply.status < 500 });
  return answer;
}

const why = (error) =>
  error instanceof TypeError || error.name === "TimeoutError"
    ? "The dashboard is not responding. It may have been stopped: restart it with zmesh dashboard."
    : error.message;

// Listeners for the connection status.
export const pulse = { at: null, error: "", tell: () => {} };

// Unix time by the mesh's clock, because the browser's may be wrong.
let ahead_s = 0;
export const clockNow = () => (report ? report.made_s : Date.now() / 1000 + ahead_s);

// The latest answers, so that going back shows a screen at once, and at its old position.
const KEPT = 20;
const latest = new Map();
const remember = (key, data) => {
  latest.delete(key);
  latest.set(key, data);
  if (latest.size > KEPT) latest.delete(latest.keys().next().value);
};

// Poll every `seconds`. With `merge(last, fresh)`, requests carry the last cursor and responses are combined.
export function useAnswer(path, given = {}, { seconds = 1, merge = null } = {}) {
  const key = path + JSON.stringify(given);
  const [state, set] = useState({});
  useEffect(() => {
    let [last, timer, ended, asking] = [null, 0, false, false];
    const look = async () => {
      clearTimeout(timer);
      if (document.hidden || asking) return;
      asking = true;
      let [error, isRefusal] = ["", false];
      try {
        const fresh = await ask(path, merge && last ? { ...given, cursor: last.cursor } : given);
        if (ended) return;
        last = merge && last ? merge(last, fresh) : fresh;
        remember(key, last);
        pulse.at = Date.now();
        if (fresh.time_s) ahead_s = fresh.time_s - Date.now() / 1000;
      } catch (problem) {
        [error, isRefusal] = [why(problem), problem.isRefusal];
      }
      asking = false;
      if (ended) return;
      pulse.error = isRefusal ? "" : error;
      pulse.tell({});
      set({ key, data: last, error });
      if (!report) timer = setTimeout(look, 1000 * (error ? Math.max(3, seconds) : seconds));
    };
    look();
    document.addEventListener("visibilitychange", look);
    return () => {
      ended = true;
      clearTimeout(timer);
      document.removeEventListener("visibilitychange", look);
    };
  }, [key]);
  return state.key === key ? state : { data: latest.get(key) ?? null, error: "" };
}
