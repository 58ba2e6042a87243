// Formats and parses quantities.

const UNITS: Record<string, number> = {
  n: 1e-9,
  u: 1e-6,
  m: 1e-3,
  k: 1e3,
  M: 1e6,
  G: 1e9,
  T: 1e12,
  Ki: 2 ** 10,
  Mi: 2 ** 20,
  Gi: 2 ** 30,
  Ti: 2 ** 40,
};

/** A Kubernetes quantity such as `250m` or `2Gi`; 0 if it is missing. */
export function quantity(text = "") {
  return (parseFloat(text) || 0) * (UNITS[/[a-z]+$/i.exec(text)?.[0] ?? ""] ?? 1);
}

const rounded = (value: number) => String(Number(value.toPrecision(value < 1000 ? 3 : 4)));

export function bytes(value: number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${rounded(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function cores(value: number) {
  return value >= 1
    ? `${rounded(value)} ${value === 1 ? "core" : "cores"}`
    : `${rounded(Math.round(value * 1e5) / 100)}m`;
}

export function duration(milliseconds: number) {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 120) return `${seconds}s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)}m`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)}h` : `${Math.floor(seconds / 86_400)}d`;
}

export const number = (value: number) => value.toLocaleString("en-US");

export const count = (value: number, noun: string) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

/** An image reference without Docker Hub's implied prefix. */
export const shortImage = (reference: string) => reference.replace(/^docker\.io\/(library\/)?/, "");

export const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** Much faster than `localeCompare`, which matters for thousands of rows. */
export const compare = (a: string | number, b: string | number) => (a < b ? -1 : a > b ? 1 : 0);

export function groupBy<T>(items: T[], key: (item: T) => string) {
  const groups = new Map<string, T[]>();
  for (const item of items) {
    const group = groups.get(key(item));
    if (group) group.push(item);
    else groups.set(key(item), [item]);
  }
  return groups;
}
