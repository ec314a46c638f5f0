// Formatting of numbers and times.

let utc = false;

export const setUtc = (on) => { utc = on; };
export const zone = () => (utc ? "UTC" : undefined); // undefined: the browser's time zone.

// Intl is much slower, especially on first use.
export const count = (number) => String(Math.round(number)).replace(/\B(?=(\d{3})+$)/g, ",");

export const many = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export function bytes(number) {
  const units = ["bytes", "kB", "MB", "GB", "TB", "PB"];
  let unit = 0;
  while (number >= 999.5 && unit < units.length - 1) { number /= 1000; unit += 1; }
  return unit ? `${digits(number)} ${units[unit]}` : many(number, "byte");
}

// At most three significant digits: 1.25, 12.5, 125.
export function digits(number) {
  if (number === 0) return "0";
  const places = Math.max(0, 2 - Math.max(0, Math.floor(Math.log10(Math.abs(number)))));
  return String(Number(number.toFixed(places)));
}

export function duration(seconds) {
  if (seconds < 0.9995) return `${Math.max(0, Math.round(seconds * 1000))} ms`;
  if (seconds < 9.95) return `${seconds.toFixed(1)} s`;
  const whole = Math.round(seconds);
  if (whole < 60) return `${whole} s`;
  const units = [[Math.floor(whole / 86400), "d"], [Math.floor(whole / 3600) % 24, "h"],
                 [Math.floor(whole / 60) % 60, "min"], [whole % 60, "s"]];
  const first = units.findIndex(([number]) => number);
  return units.slice(first, first + 2).filter(([number]) => number).map(([number, unit]) => `${number} ${unit}`).join(" ");
}

// An estimate has no fractions of a second.
export const about = (seconds) => `about ${duration(Math.max(1, Math.round(seconds))).replace(".0 ", " ")}`;

export const percent = (part) => `${Math.round(part * 100)} %`;

const formats = new Map(); // Cached, because formatters are slow to construct.

function format(time, options) {
  const key = JSON.stringify([options, utc]);
  if (!formats.has(key)) formats.set(key, new Intl.DateTimeFormat("en-GB", { ...options, timeZone: zone() }));
  return formats.get(key).format(time);
}

const CLOCK = { hour: "2-digit", minute: "2-digit", second: "2-digit" };
const DAY = { day: "numeric", month: "short" };

export const clock = (time) => format(time, CLOCK);

// The time of day, and the date if it is not today.
export function when(time) {
  const day = format(time, DAY);
  return day === format(Date.now(), DAY) ? clock(time) : `${day}, ${clock(time).slice(0, 5)}`;
}

export const fullTime = (time) =>
  format(time, { ...CLOCK, weekday: "short", day: "numeric", month: "short", year: "numeric", timeZoneName: "short" });
