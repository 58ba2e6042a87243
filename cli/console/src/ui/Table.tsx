// A table that can be filtered and sorted. Its cells wrap, so that no name or message is cut off.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Snapshot } from "../api/collection";
import type { ApiObject } from "../api/types";
import { compare, number } from "../model/format";
import { type Health, isUnhealthy, severity } from "../model/health";
import { href } from "../router";
import { Age, Badge, breakable, Note } from "./basics";
import { Rows } from "./Rows";

/** Between the parts of a host name, a path or an image. */
export const NAME_PARTS = /(?<=[/.])(?=[a-z])/i;
/** Fixed widths shrink by this on a narrow screen. */
const NARROW_SCALE = 0.9;

export interface Column<T> {
  title: string;
  /** What is searched, and by default also shown and sorted by. */
  value: (row: T) => string | number;
  render?: (row: T) => ComponentChildren;
  order?: (row: T) => string | number;
  /** Sorts the largest first at the first click. */
  descending?: boolean;
  /** Shown below the row's cells, across all columns. */
  remark?: (row: T) => ComponentChildren;
  /** In rem. Columns without a width divide the rest by their `share`, which is 1 by default. */
  width?: number;
  share?: number;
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

const firstDirection = <T,>(column?: Column<T>) => (column?.descending ? -1 : 1);

function tracksOf<T>(columns: Column<T>[], scale: number) {
  return columns.map(({ width, share = 1 }) => (width ? `${width * scale}rem` : `minmax(0, ${share}fr)`)).join(" ");
}

function cellsOf<T>(columns: Column<T>[], row: T) {
  const remark = columns.find((column) => column.remark)?.remark?.(row);
  return (
    <>
      {columns.map(({ title, value, render, essential }) => (
        <td key={title} class={essential ? undefined : "wide"}>
          {render ? render(row) : breakable(String(value(row)), NAME_PARTS)}
        </td>
      ))}
      {remark && <td class="remark">{remark}</td>}
    </>
  );
}

export function Table<T>({ noun, source, rowKey, title, hint, controls, ...props }: Props<T>) {
  const columns = props.columns.filter((column) => column !== false);
  const [search, setSearch] = useState("");
  const initial = columns.find(({ title }) => title === props.sortBy) ?? columns[0];
  const [sort, setSort] = useState({ title: initial?.title, direction: firstDirection(initial) });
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

  const sortBy = (column: Column<T>) =>
    setSort({ title: column.title, direction: column.title === sort.title ? -sort.direction : firstDirection(column) });
  const head = columns.map((column) => (
    <th
      key={column.title}
      class={column.essential ? undefined : "wide"}
      aria-sort={column.title !== sort.title ? undefined : sort.direction > 0 ? "ascending" : "descending"}
    >
      <button onClick={() => sortBy(column)}>{column.title}</button>
    </th>
  ));
  const essentials = columns.filter(({ essential }) => essential);
  const tracks = { wide: tracksOf(columns, 1), narrow: tracksOf(essentials, NARROW_SCALE) };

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
        <Rows key={search} {...{ noun, head, rows, rowKey, tracks }} cells={(row) => cellsOf(columns, row)} />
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

export const byUid = ({ metadata }: ApiObject) => metadata.uid;

/** A source for rows that are already known. */
export const known = <T,>(items: T[]): Snapshot<T> => ({ items, state: "live" });

export const NAME: Column<ApiObject> = {
  title: "Name",
  essential: true,
  share: 3,
  value: ({ metadata }) => metadata.name,
  render: ({ apiVersion, kind, metadata }) => {
    const address = href({ apiVersion, kind }, metadata);
    return address ? <a href={address}>{metadata.name}</a> : metadata.name;
  },
};

/** The kind is below the name, which leaves more room for both. */
export const NAME_AND_KIND: Column<ApiObject> = {
  ...NAME,
  value: ({ kind, metadata }) => `${metadata.name} ${kind}`,
  render: (object) => (
    <>
      {NAME.render?.(object)} <small>{object.kind}</small>
    </>
  ),
};

export const NAMESPACE: Column<ApiObject> = {
  title: "Namespace",
  share: 1.4,
  value: ({ metadata }) => metadata.namespace ?? "",
};

export function ageColumn<T>(title: string, since: (row: T) => string, width = 4): Column<T> {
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
    width: 11.25,
    essential: true,
    value: (row) => health(row).label,
    order: (row) => severity(health(row)),
    render: (row) => <Badge {...health(row)} />,
    remark: (row) => isUnhealthy(health(row)) && health(row).reason,
  };
}
