// Renders only the rows of a table that are in view. Rows grow with their text, so each is measured when it is shown.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";

/** The height of a row with one line, as in components.css. Rows that were never shown are assumed to have it. */
const ROW_PIXELS = 40;
const OVERSCAN_ROWS = 8;

interface Props<T> {
  noun: string;
  rows: T[];
  rowKey: (row: T) => string;
  head: ComponentChildren;
  cells: (row: T) => ComponentChildren;
  /** The grid's columns on a wide and on a narrow screen. */
  tracks: { wide: string; narrow: string };
}

function useWindowHeight() {
  const [height, setHeight] = useState(innerHeight);
  useLayoutEffect(() => {
    const resize = () => setHeight(innerHeight);
    addEventListener("resize", resize);
    return () => removeEventListener("resize", resize);
  }, []);
  return height;
}

/** The index of the row at this distance from the top, or of the last one. */
function indexAt(heights: number[], pixels: number) {
  let bottom = 0;
  const index = heights.findIndex((height) => (bottom += height) > pixels);
  return index < 0 ? heights.length - 1 : index;
}

const spacer = (heights: number[]) => ({ height: `${heights.reduce((sum, height) => sum + height, 0)}px` });

/** A component of its own, so that scrolling neither filters nor sorts. */
export function Rows<T>({ noun, rows, rowKey, head, cells, tracks }: Props<T>) {
  const view = useRef<HTMLDivElement>(null);
  const measured = useRef(new Map<string, number>()).current;
  const [scroll, setScroll] = useState({ top: 0, isAtEnd: false });
  const windowHeight = useWindowHeight();

  const heights = rows.map((row) => measured.get(rowKey(row)) ?? ROW_PIXELS);
  const firstInView = indexAt(heights, scroll.top);
  const first = Math.max(0, firstInView - OVERSCAN_ROWS);
  const end = indexAt(heights, scroll.top + windowHeight) + 1 + OVERSCAN_ROWS;
  const shown = rows.slice(first, end);

  // Rows above the view that turn out to be taller must not push the others down.
  useLayoutEffect(() => {
    const element = view.current;
    if (!element) return;

    const rendered = element.querySelectorAll(":scope > table > tbody > tr:not(.spacer)");
    let growthAbove = 0;
    let hasNewRows = false;
    for (const [offset, row] of shown.entries()) {
      const height = rendered[offset]?.getBoundingClientRect().height ?? ROW_PIXELS;
      if (!measured.has(rowKey(row))) {
        hasNewRows = true;
        if (first + offset < firstInView) growthAbove += height - ROW_PIXELS;
      }
      measured.set(rowKey(row), height);
    }

    if (scroll.isAtEnd && hasNewRows) element.scrollTop = element.scrollHeight;
    else if (growthAbove !== 0) element.scrollTop += growthAbove;
  });

  const onScroll = ({ currentTarget: { scrollTop, scrollHeight, clientHeight } }: { currentTarget: HTMLElement }) =>
    setScroll({ top: scrollTop, isAtEnd: scrollTop > 0 && scrollHeight - scrollTop - clientHeight < 2 });

  return (
    <div class="rows" ref={view} onScroll={onScroll}>
      <table
        aria-label={noun}
        aria-rowcount={rows.length + 1}
        style={{ "--wide": tracks.wide, "--narrow": tracks.narrow }}
      >
        <thead>
          <tr>{head}</tr>
        </thead>
        <tbody>
          <tr key="above" aria-hidden="true" class="spacer" style={spacer(heights.slice(0, first))} />
          {shown.map((row, offset) => (
            <tr key={rowKey(row)} aria-rowindex={first + offset + 2}>
              {cells(row)}
            </tr>
          ))}
          <tr key="below" aria-hidden="true" class="spacer" style={spacer(heights.slice(end))} />
        </tbody>
      </table>
    </div>
  );
}
