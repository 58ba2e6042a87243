// Current usage: as a share of a capacity, and as the columns of a table.

import type { Consumption } from "../api/metrics";
import type { Node } from "../api/types";
import { bytes, cores, quantity } from "../model/format";
import type { Column } from "./Table";

const HIGH_PERCENT = 80;
const CRITICAL_PERCENT = 90;

export interface Figure {
  title: string;
  field: keyof Consumption;
  /** Its name in a node's capacity. */
  resource: string;
  format: (value: number) => string;
}

const CPU: Figure = { title: "CPU", field: "cpu", resource: "cpu", format: cores };
const MEMORY: Figure = { title: "Memory", field: "memory", resource: "memory", format: bytes };
export const DISK: Figure = { title: "Disk", field: "disk", resource: "ephemeral-storage", format: bytes };
export const NODE_FIGURES = [CPU, MEMORY, DISK];

export interface Reading {
  figure: Figure;
  used?: number;
  /** 0 if it is unknown. */
  capacity: number;
}

export function readingOf(figure: Figure, node?: Node, usage?: Consumption): Reading {
  return { figure, used: usage?.[figure.field], capacity: quantity(node?.status?.capacity?.[figure.resource]) };
}

/** Negative if it is unknown, which sorts last. */
export const percentOf = ({ used, capacity }: Reading) =>
  used === undefined || !capacity ? -1 : Math.min(100, (100 * used) / capacity);

function describe({ figure: { format }, used, capacity }: Reading) {
  return (used === undefined ? "–" : format(used)) + (capacity ? ` of ${format(capacity)}` : "");
}

/** A brief one has the figure's title in place of the amounts. */
export function Gauge({ reading, isBrief }: { reading: Reading; isBrief?: boolean }) {
  const percent = percentOf(reading);
  const tone = percent >= CRITICAL_PERCENT ? "bad" : percent >= HIGH_PERCENT ? "warn" : "busy";
  return (
    <span class={`gauge ${tone}`} title={isBrief ? describe(reading) : undefined}>
      <span class="muted">{isBrief ? reading.figure.title : describe(reading)}</span>{" "}
      <span>{percent >= 0 ? `${Math.round(percent)}%` : isBrief && "–"}</span>
      <i>
        <i style={{ width: `${Math.max(0, percent)}%` }} />
      </i>
    </span>
  );
}

export function gaugeColumns<T>(reading: (row: T, figure: Figure) => Reading): Column<T>[] {
  return NODE_FIGURES.map((figure) => ({
    title: figure.title,
    width: 11.5,
    descending: true,
    value: () => "",
    order: (row) => percentOf(reading(row, figure)),
    render: (row) => <Gauge reading={reading(row, figure)} />,
  }));
}

export function usageColumns<T>(usage: (row: T) => Consumption | undefined): Column<T>[] {
  return [CPU, MEMORY].map(({ title, field, format }) => ({
    title,
    width: 5.5,
    descending: true,
    value: () => "",
    order: (row) => usage(row)?.[field] ?? -1,
    render: (row) => {
      const used = usage(row)?.[field];
      return used === undefined ? "–" : format(used);
    },
  }));
}
