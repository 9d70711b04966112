// Formats sizes, times and ids, and sanitises untrusted text. Pure.

const SIZES = ["B", "KiB", "MiB", "GiB", "TiB"];

// Control, bidirectional and zero-width characters, with which one name could imitate another. Tabs and line feeds stay.
const UNSEEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u00ad\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/gu;
// Terminal escape sequences in guest output, as in terminal_text.py.
const ESCAPES = /\u001b(?:\[[0-?]*[ -/]*[@-~]|[\]PX^_][^\u0007\u001b\n]*(?:\u0007|\u001b\\)|(?![[\]PX^_])[ -/]*[0-~])/gu;

export function clean(text) {
  return String(text).replace(UNSEEN, "");
}

export function withoutEscapes(text) {
  return text.replace(ESCAPES, "");
}

export function size(bytes) {
  if (!Number.isFinite(bytes)) return "–";
  let at = 0;
  while (bytes >= 1024 && at < SIZES.length - 1) {
    bytes /= 1024;
    at += 1;
  }
  return `${at && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${SIZES[at]}`;
}

export function mib(count) {
  return size(count * 1024 * 1024);
}

/** `3s`, `2m 5s`, `4h 10m`, `3d 2h`: the two most significant units. */
export function duration(seconds) {
  if (!Number.isFinite(seconds)) return "–";
  const whole = Math.max(0, Math.round(seconds));
  if (whole < 60) return `${whole}s`;
  const [large, small, unit, rest] =
    whole < 3600 ? [60, 1, "m", "s"] : whole < 86400 ? [3600, 60, "h", "m"] : [86400, 3600, "d", "h"];
  const left = Math.floor((whole % large) / small);
  return `${Math.floor(whole / large)}${unit}${left ? ` ${left}${rest}` : ""}`;
}

export function clock(ms) {
  return Number.isFinite(ms) ? new Date(ms).toTimeString().slice(0, 8) : "";
}

export function dateTime(ms) {
  if (!Number.isFinite(ms) || !ms) return "–";
  const at = new Date(ms);
  return `${at.getFullYear()}-${pad(at.getMonth() + 1)}-${pad(at.getDate())} ${clock(ms)}`;
}

export function number(value) {
  // Group digits with a narrow space: a comma is the decimal separator in many locales.
  return Number.isFinite(value) ? String(Math.round(value)).replace(/\B(?=(\d{3})+$)/gu, "\u202f") : "–";
}

export function count(value, what) {
  return `${number(value)} ${what}${value === 1 ? "" : "s"}`;
}

/** Shorten an id for tables. Node and account ids keep their end, because they all share a prefix. */
export function shortId(id) {
  const text = String(id ?? "");
  if (text.startsWith("12D3Koo")) return `…${text.slice(-8)}`;
  if (text.startsWith("sha256:")) return text.slice(7, 19);
  return text.startsWith("did:key:") ? `…${text.slice(-8)}` : text;
}

export function cut(text, length) {
  const letters = [...clean(text)];
  return letters.length > length ? `${letters.slice(0, length - 1).join("")}…` : letters.join("");
}

function pad(value) {
  return String(value).padStart(2, "0");
}

/** The vCPUs that a VM may use; "auto" if its node decides. */
export function cpusOf(spec) {
  return spec.sizing?.is_cpu_unlimited ? "auto" : String(spec.sizing?.cpu_limit_millis / 1000 || spec.vcpus);
}

/** The same for its memory. */
export function memoryOf(spec) {
  return spec.sizing?.is_memory_unlimited && !Object.keys(spec.gpus).length ? "auto" : mib(spec.memory_mib);
}

/** The vCPUs that a node's VMs reserve, which may be a fraction. */
export function reservedCpus(promised) {
  return promised.cpu_millis / 1000 || promised.vcpus;
}
