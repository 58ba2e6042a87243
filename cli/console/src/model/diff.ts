// Compares two texts by lines.

/** Unchanged lines that are shown around a change. */
const CONTEXT = 3;
/** If the product of their line counts is larger, all lines count as changed. */
const MOST_CELLS = 4_000_000;

/** Every line of both, marked with " ", "-" or "+", by their longest common subsequence. */
function align(before: string[], after: string[]) {
  const marked = (mark: string, lines: string[]) => lines.map((line) => mark + line);
  if (before.length * after.length > MOST_CELLS) return [...marked("-", before), ...marked("+", after)];

  const width = after.length + 1;
  const lengths = new Uint16Array((before.length + 1) * width);
  const common = (i: number, j: number) => lengths[i * width + j] ?? 0;
  for (let i = before.length - 1; i >= 0; i--) {
    for (let j = after.length - 1; j >= 0; j--) {
      const isSame = before[i] === after[j];
      lengths[i * width + j] = isSame ? common(i + 1, j + 1) + 1 : Math.max(common(i + 1, j), common(i, j + 1));
    }
  }

  const lines: string[] = [];
  let i = 0;
  let j = 0;
  while (i < before.length && j < after.length) {
    if (before[i] === after[j]) {
      lines.push(` ${before[i++]}`);
      j++;
    } else if (common(i + 1, j) >= common(i, j + 1)) lines.push(`-${before[i++]}`);
    else lines.push(`+${after[j++]}`);
  }

  return [...lines, ...marked("-", before.slice(i)), ...marked("+", after.slice(j))];
}

/** The changed lines with their context, as in a unified diff. "@@" stands for omitted lines. Empty if none differ. */
export function diffLines(before: string, after: string) {
  const lines = align(before.trimEnd().split("\n"), after.trimEnd().split("\n"));
  const isShown = (index: number) =>
    lines.slice(Math.max(0, index - CONTEXT), index + CONTEXT + 1).some((line) => !line.startsWith(" "));

  return lines.flatMap((line, index) => {
    if (!isShown(index)) return [];
    return index > 0 && !isShown(index - 1) ? ["@@", line] : [line];
  });
}
