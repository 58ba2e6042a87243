// Charts of CPU and memory usage. They start with the node's record, and are sampled for as long as they are shown.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import Plot from "uplot";
import "uplot/dist/uPlot.min.css";
import { codeOf, messageOf, request } from "../api/http";
import { bytes, cores } from "../model/format";
import { sleep } from "../store";
import { Card, Note } from "./basics";
import { useIsDark } from "./theme";

const INTERVAL_MS = 2000;
/** CPU usage needs two samples. */
const FIRST_INTERVAL_MS = 500;
const KEPT_SECONDS = 600;
const SHORTEST_SECONDS = 60;
const HEIGHT = 150;

interface Sample {
  seconds: number;
  cpu: number | null;
  memory: number | null;
}

/** What the node has recorded before now. An older or unreachable node has nothing. */
function useRecord(path: string) {
  const [samples, setSamples] = useState<Sample[]>([]);
  useEffect(() => {
    const stop = new AbortController();
    const read = async () => {
      const points = await request<{ ageMs: number; nanocores: number; memoryBytes: number }[]>(path, {
        signal: stop.signal,
      });
      const now = Date.now();
      return points.map(({ ageMs, nanocores, memoryBytes }) => ({
        seconds: (now - ageMs) / 1000,
        cpu: nanocores / 1e9,
        memory: memoryBytes,
      }));
    };
    read().then(setSamples, () => setSamples([]));
    return () => stop.abort();
  }, [path]);
  return samples;
}

/** Sums the usage at the routes, which are separated by spaces. */
function useSamples(routes: string) {
  const [samples, setSamples] = useState<Sample[]>([]);
  const [error, setError] = useState("");
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    const read = (path: string) =>
      request<{ cpu_ns?: number; memory_bytes?: number } | null>(path, { signal, timeoutMs: 5000 });
    const run = async () => {
      let last: { time: number; used: number } | undefined;
      for (let isFirst = true; !signal.aborted; isFirst = false) {
        const sample: Sample = { seconds: Date.now() / 1000, cpu: null, memory: null };
        try {
          const parts = await Promise.all(routes.split(" ").map(read));
          const [time, used] = [performance.now(), parts.reduce((sum, part) => sum + (part?.cpu_ns ?? 0), 0)];
          sample.memory = parts.reduce((sum, part) => sum + (part?.memory_bytes ?? 0), 0);
          // A restarted container counts from zero.
          if (last && used >= last.used) sample.cpu = (used - last.used) / 1e6 / (time - last.time);
          last = { time, used };
          setError("");
        } catch (error) {
          if (signal.aborted) return;
          if (codeOf(error) === 403) return setError("You do not have permission to see the usage.");
          setError(`The usage is not available: ${messageOf(error)}`);
        }
        // The first sample has no CPU rate, and would leave a gap.
        const isRecent = ({ seconds }: Sample) => seconds > sample.seconds - KEPT_SECONDS;
        if (!isFirst) setSamples((samples) => [...samples.filter(isRecent), sample]);
        await sleep(isFirst ? FIRST_INTERVAL_MS : INTERVAL_MS, signal);
      }
    };
    void run();
    return () => stop.abort();
  }, [routes]);
  return { samples, error };
}

interface Props {
  paths: string[];
  recordPath: string;
  /** The limit or capacity, or 0. */
  cpu: number;
  memory: number;
}

export function Usage({ paths, recordPath, cpu, memory }: Props) {
  const { samples: live, error } = useSamples(paths.join(" "));
  const start = (live.at(-1)?.seconds ?? 0) - KEPT_SECONDS;
  const end = live[0]?.seconds ?? Infinity;
  const measured = [...useRecord(recordPath).filter(({ seconds }) => seconds > start && seconds < end), ...live];
  // Varying response times can push a rate above the limit.
  const samples = measured.map((sample) => ({ ...sample, cpu: sample.cpu && Math.min(sample.cpu, cpu || Infinity) }));
  return (
    <>
      {error && <Note>{error}</Note>}
      {(!error || samples.some((sample) => sample.memory !== null)) && (
        <div class="columns">
          <Chart title="CPU" field="cpu" samples={samples} limit={cpu} />
          <Chart title="Memory" field="memory" samples={samples} limit={memory} />
        </div>
      )}
    </>
  );
}

const SCALES = {
  cpu: { format: cores, least: 0.01, color: "--accent", steps: undefined },
  memory: {
    format: bytes,
    least: 2 ** 20,
    color: "--teal",
    steps: Array.from({ length: 45 }, (_, power) => 2 ** power),
  },
};

type Field = keyof typeof SCALES;

const timeRange = (first: number, last: number): Plot.Range.MinMax => [first, Math.max(last, first + SHORTEST_SECONDS)];

function createPlot(element: HTMLElement, field: Field, onHover: (index?: number) => void) {
  const { format, least, color, steps } = SCALES[field];
  const css = (name: string) => () => getComputedStyle(element).getPropertyValue(name);
  const axis = { stroke: css("--muted"), font: `11px ${getComputedStyle(element).fontFamily}`, ticks: { show: false } };
  const clock = (seconds: number) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
  const options: Plot.Options = {
    width: element.clientWidth,
    height: HEIGHT,
    legend: { show: false },
    cursor: { y: false, drag: { x: false } },
    hooks: { setCursor: [({ cursor }) => onHover(cursor.idx ?? undefined)] },
    scales: {
      x: { range: ({ data: [times] }) => timeRange(times[0] ?? Date.now() / 1000, times[times.length - 1] ?? 0) },
      y: { range: (_, __, max) => [0, Math.max(max * 1.25, least)] },
    },
    axes: [
      { ...axis, size: 26, space: 90, grid: { show: false }, values: (_, ticks) => ticks.map(clock) },
      {
        ...axis,
        size: 72,
        incrs: steps,
        grid: { stroke: css("--line"), width: 1 },
        values: (_, ticks) => ticks.map((tick) => (tick ? format(tick) : "0")),
      },
    ],
    series: [
      {},
      {
        stroke: css(color),
        fill: () => `${css(color)()}22`,
        width: 2,
        points: { size: 4, space: 12, fill: css(color) },
      },
    ],
  };
  return new Plot(options, [[], []], element);
}

function Chart({ title, field, samples, limit }: { title: string; field: Field; samples: Sample[]; limit: number }) {
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<Plot>(undefined);
  const [hovered, setHovered] = useState<number>();
  const isDark = useIsDark();
  useLayoutEffect(() => {
    const parent = element.current;
    if (!parent) return;
    const created = (plot.current = createPlot(parent, field, setHovered));
    const observer = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    observer.observe(parent);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [field]);
  useEffect(
    () => plot.current?.setData([samples.map(({ seconds }) => seconds), samples.map((sample) => sample[field])]),
    [samples, field, isDark],
  );
  const { format } = SCALES[field];
  const value = samples.at(hovered ?? -1)?.[field];
  const reading = (
    <span class="count">
      <strong>{typeof value === "number" ? format(value) : "…"}</strong>
      {limit > 0 && ` of ${format(limit)}`}
    </span>
  );
  return (
    <Card title={title} aside={reading}>
      <div class="chart" ref={element} aria-hidden="true" />
    </Card>
  );
}
