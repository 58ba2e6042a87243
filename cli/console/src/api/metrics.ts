// The current usage of all nodes or pods, from the metrics API.

import { useMemo } from "preact/hooks";
import { quantity } from "../model/format";
import { useReport } from "./report";
import type { Labels } from "./types";

const PREFIX = "/apis/metrics.k8s.io/v1beta1";
/** A node reuses its sample for as long. */
const INTERVAL_MS = 5000;

/** In cores and bytes. */
export interface Consumption {
  cpu: number;
  memory: number;
  /** Only nodes report it. */
  disk?: number;
}

export interface Measured extends Consumption {
  metadata: { namespace?: string; name: string; labels?: Labels };
}

export interface Metrics {
  all: Measured[];
  isForbidden: boolean;
  /** Undefined if the object does not run, or its node is unreachable. */
  find: (metadata: Measured["metadata"]) => Measured | undefined;
}

interface Item {
  metadata: Measured["metadata"];
  usage?: Labels;
  containers?: { usage: Labels }[];
}

export function total(parts: Consumption[]): Consumption | undefined {
  if (parts.length === 0) return undefined;
  const sum = (figure: "cpu" | "memory") => parts.reduce((sum, part) => sum + part[figure], 0);
  return { cpu: sum("cpu"), memory: sum("memory") };
}

function measured({ metadata, usage, containers = [] }: Item): Measured {
  const parts = usage ? [usage] : containers.map(({ usage }) => usage);
  const sum = (name: string) => parts.reduce((sum, part) => sum + quantity(part[name]), 0);
  const disk = usage?.["ephemeral-storage"];
  return { metadata, cpu: sum("cpu"), memory: sum("memory"), disk: disk ? quantity(disk) : undefined };
}

function useMetrics(path: string): Metrics {
  const { value, state } = useReport<{ items: Item[] }>(PREFIX + path, INTERVAL_MS);
  return useMemo(() => {
    const keyOf = ({ namespace = "", name }: Measured["metadata"]) => `${namespace}/${name}`;
    const all = state === "failed" ? [] : (value?.items.map(measured) ?? []);
    const byName = new Map(all.map((one) => [keyOf(one.metadata), one]));
    return { all, isForbidden: state === "forbidden", find: (metadata) => byName.get(keyOf(metadata)) };
  }, [value, state]);
}

export const useNodeMetrics = () => useMetrics("/nodes");

export const usePodMetrics = (namespace: string) =>
  useMetrics(namespace ? `/namespaces/${encodeURIComponent(namespace)}/pods` : "/pods");
