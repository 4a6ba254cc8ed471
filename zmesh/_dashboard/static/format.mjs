// Formats numbers, sizes and times as strings.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const GAP = "\u00a0"; // between a number and its unit

export const count = (number) => whole.format(number);

// For a headline: 812, 12,480, 1.02M.
export const large = (number) => (number < 100000 ? whole.format(number) : short.format(number));

export const percent = (share) => {
  const value = 100 * share;
  return `${value > 0 && value < 1 ? "<1" : Math.round(value)}${GAP}%`;
};

export const size = (bytes) => {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (bytes >= 1000 && unit < units.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${bytes >= 100 || unit === 0 ? Math.round(bytes) : Number(bytes.toPrecision(2))}${GAP}${units[unit]}`;
};

// Two units at most: 0.4 ms, 12 ms, 1.3 s, 41 s, 5 min 12 s, 1 h 4 min, 3 d 2 h.
export const duration = (seconds) => {
  if (seconds === null || seconds === undefined || !Number.isFinite(seconds)) return "–";
  const unit = (number, name) => `${number}${GAP}${name}`;
  const two = (large, name, small, other) => unit(large, name) + (small ? ` ${unit(small, other)}` : "");
  const s = Math.max(0, seconds);
  if (s === 0) return unit(0, "s");
  if (s < 0.0995) return unit(Number((1000 * s).toPrecision(2)), "ms");
  if (s < 0.9995) return unit(Math.round(1000 * s), "ms");
  if (s < 9.95) return unit(s.toFixed(1), "s");
  if (s < 59.5) return unit(Math.round(s), "s");
  const t = Math.round(s);
  if (t < 600) return two(Math.floor(t / 60), "min", t % 60, "s");
  if (t < 3600) return unit(Math.round(t / 60), "min");
  if (t < 86400) return two(Math.floor(t / 3600), "h", Math.floor((t % 3600) / 60), "min");
  return two(Math.floor(t / 86400), "d", Math.floor((t % 86400) / 3600), "h");
};

// How long ago something happened, in a single unit.
export const ago = (then, now) => {
  if (then === null || then === undefined) return "–";
  return now - then < 2 ? "just now" : `${duration(now - then).split(" ")[0]} ago`;
};

export const clock = (seconds, withSeconds = true) =>
  new Date(1000 * seconds).toLocaleTimeString("en-GB", withSeconds ? {} : { hour: "2-digit", minute: "2-digit" });

export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;
