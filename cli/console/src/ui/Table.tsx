// A table that can be filtered and sorted. It renders only the rows in view, so its length does not matter.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Snapshot } from "../api/collection";
import type { ApiObject } from "../api/types";
import { compare, number } from "../model/format";
import { type Health, severity } from "../model/health";
import { href } from "../router";
import { Age, Badge, Note } from "./basics";

/** As in components.css. */
const ROW_PIXELS = 40;
const OVERSCAN_ROWS = 10;

export interface Column<T> {
  title: string;
  /** What is searched, and by default also shown and sorted by. */
  value: (row: T) => string | number;
  render?: (row: T) => ComponentChildren;
  order?: (row: T) => string | number;
  /** In rem. Columns without a width share the rest. */
  width?: number;
  /** Shown on a narrow screen too. */
  essential?: boolean;
}

interface Props<T> {
  /** The plural noun for the rows. */
  noun: string;
  source: Snapshot<T>;
  columns: (Column<T> | false)[];
  rowKey: (row: T) => string;
  /** The title of the column to sort by at first. The default is the first column. */
  sortBy?: string;
  /** Makes it a section with this heading, instead of the page's main content. */
  title?: string;
  /** Advice for an empty table. */
  hint?: ComponentChildren;
  controls?: ComponentChildren;
}

function matching<T>(rows: T[], columns: Column<T>[], search: string) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return rows;
  return rows.filter((row) => {
    const labels = Object.entries((row as Partial<ApiObject>).metadata?.labels ?? {}).map((pair) => pair.join("="));
    const text = [...columns.map(({ value }) => value(row)), ...labels].join(" ").toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

function sorted<T>(rows: T[], columns: Column<T>[], title: string | undefined, direction: number) {
  const column = columns.find((one) => one.title === title);
  const order = column?.order ?? column?.value;
  const keyed = rows.map((row) => ({ row, first: order?.(row) ?? 0, second: columns[0]?.value(row) ?? 0 }));
  return keyed
    .sort((a, b) => direction * compare(a.first, b.first) || compare(a.second, b.second))
    .map(({ row }) => row);
}

export function Table<T>({ noun, source, rowKey, title, hint, controls, ...props }: Props<T>) {
  const columns = props.columns.filter((column) => column !== false);
  const [search, setSearch] = useState("");
  const [sort, setSort] = useState({ title: props.sortBy ?? columns[0]?.title, direction: 1 });
  const { items, state, message } = source;
  const rows = sorted(matching(items, columns, search), columns, sort.title, sort.direction);
  const input = useRef<HTMLInputElement>(null);
  useLayoutEffect(() => {
    const focus = (event: KeyboardEvent) => {
      if (event.key !== "/" || !input.current || (event.target as Element).closest("input, textarea, select, dialog"))
        return;
      event.preventDefault();
      input.current.focus();
    };
    addEventListener("keydown", focus);
    return () => removeEventListener("keydown", focus);
  }, []);

  const head = columns.map(({ title, width, essential }) => (
    <th
      key={title}
      class={essential ? undefined : "wide"}
      style={{ "--width": width && `${width}rem` }}
      aria-sort={title !== sort.title ? undefined : sort.direction > 0 ? "ascending" : "descending"}
    >
      <button onClick={() => setSort({ title, direction: title === sort.title ? -sort.direction : 1 })}>{title}</button>
    </th>
  ));
  return (
    <section class={`card table ${title ? "" : "fill"}`} aria-label={title ?? noun}>
      <header>
        {title && <h2>{title}</h2>}
        {(!title || items.length > 10 || search) && (
          <input
            ref={input}
            type="search"
            aria-label={`Filter ${noun}`}
            aria-keyshortcuts="/"
            placeholder={`Filter ${noun} (press /)`}
            value={search}
            onInput={(event) => setSearch(event.currentTarget.value)}
          />
        )}
        {controls}
        {items.length > 0 && (
          <span class="count">
            {search ? `${number(rows.length)} of ${number(items.length)}` : `${number(items.length)} total`}
          </span>
        )}
      </header>
      {message && <Note tone={state === "failed" ? "warn" : "idle"}>{message}</Note>}
      {rows.length > 0 ? (
        <Rows key={search} {...{ noun, head, rows, columns, rowKey }} />
      ) : state === "loading" ? (
        <p class="empty">Loading…</p>
      ) : items.length > 0 ? (
        <p class="empty">No {noun} match the filter.</p>
      ) : (
        state === "live" && (
          <p class="empty">
            No {noun}. {hint}
          </p>
        )
      )}
    </section>
  );
}

interface RowsProps<T> extends Pick<Props<T>, "noun" | "rowKey"> {
  head: ComponentChildren;
  rows: T[];
  columns: Column<T>[];
}

/** A component of its own, so that scrolling neither filters nor sorts. */
function Rows<T>({ noun, head, rows, columns, rowKey }: RowsProps<T>) {
  const [top, setTop] = useState(0);
  const [height, setHeight] = useState(innerHeight);
  useLayoutEffect(() => {
    const resize = () => setHeight(innerHeight);
    addEventListener("resize", resize);
    return () => removeEventListener("resize", resize);
  }, []);
  const length = Math.ceil(height / ROW_PIXELS) + 2 * OVERSCAN_ROWS;
  const first = Math.max(0, Math.min(top - OVERSCAN_ROWS, rows.length - length));
  const shown = rows.slice(first, first + length);
  const space = (count: number) => ({ height: `${count * ROW_PIXELS}px` });
  return (
    <div class="rows" onScroll={(event) => setTop(Math.floor(event.currentTarget.scrollTop / ROW_PIXELS))}>
      <table aria-label={noun} aria-rowcount={rows.length + 1}>
        <thead>
          <tr>{head}</tr>
        </thead>
        <tbody>
          <tr key="above" aria-hidden="true" class="spacer" style={space(first)} />
          {shown.map((row, index) => (
            <tr key={rowKey(row)} aria-rowindex={first + index + 2}>
              {columns.map(({ title, value, render = value, essential }) => (
                <td key={title} class={essential ? undefined : "wide"} title={String(value(row))}>
                  {render(row)}
                </td>
              ))}
            </tr>
          ))}
          <tr key="below" aria-hidden="true" class="spacer" style={space(rows.length - first - shown.length)} />
        </tbody>
      </table>
    </div>
  );
}

export const byUid = ({ metadata }: ApiObject) => metadata.uid;

/** A source for rows that are already known. */
export const known = <T,>(items: T[]): Snapshot<T> => ({ items, state: "live" });

export const NAME: Column<ApiObject> = {
  title: "Name",
  essential: true,
  value: ({ metadata }) => metadata.name,
  render: ({ apiVersion, kind, metadata }) => {
    const address = href({ apiVersion, kind }, metadata);
    return address ? <a href={address}>{metadata.name}</a> : metadata.name;
  },
};

export const NAMESPACE: Column<ApiObject> = {
  title: "Namespace",
  width: 8.5,
  value: ({ metadata }) => metadata.namespace ?? "",
};

export function ageColumn<T>(title: string, since: (row: T) => string, width = 5): Column<T> {
  return {
    title,
    width,
    value: () => "",
    order: (row) => -Date.parse(since(row)),
    render: (row) => <Age since={since(row)} />,
  };
}

export const AGE = ageColumn<ApiObject>("Age", ({ metadata }) => metadata.creationTimestamp);

export function statusColumn<T>(health: (row: T) => Health): Column<T> {
  return {
    title: "Status",
    width: 11.5,
    essential: true,
    value: (row) => health(row).label,
    order: (row) => severity(health(row)),
    render: (row) => <Badge {...health(row)} />,
  };
}
