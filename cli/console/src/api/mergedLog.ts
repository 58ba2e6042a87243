// Follows the logs of many containers, and merges their lines by time.

import { compare } from "../model/format";
import { sleep, Store } from "../store";
import { codeOf, lineSplitter, messageOf, stream } from "./http";

const TAIL_LINES = 200;
const KEPT_LINES = 2000;
const BATCH_MS = 200;
const RETRY_MS = 2000;
const STAMPED_LINE = /^([\d:T-]+)(?:\.(\d+))?Z ?(.*)$/s;

export interface Source {
  /** Unique for a container of a pod. */
  key: string;
  pod: string;
  container: string;
  /** Whether the pod has other containers. */
  hasSiblings: boolean;
  /** Of the log, without a query. */
  path: string;
  /** The log is opened again when this changes. */
  run: string;
  isRunning: boolean;
}

export interface MergedLine {
  id: number;
  /** RFC 3339 with nine decimals, so that it sorts as text. */
  time: string;
  text: string;
  source: Source;
}

export interface Failure {
  source: Source;
  code: number;
  message: string;
}

/** How far a log has been read: the time of its newest line, and how many lines have that time. */
interface Cursor {
  time: string;
  count: number;
}

interface Reader {
  source: Source;
  cursor: Cursor;
  stop: AbortController;
  failure?: Failure;
}

/** Returns a test for whether the next line is new, which also advances the cursor. */
function resume(cursor: Cursor) {
  const start = { ...cursor };
  let hasCaughtUp = false;
  return (time: string) => {
    const isRepeated = !hasCaughtUp && (time < start.time || (time === start.time && start.count-- > 0));
    if (isRepeated) return false;

    hasCaughtUp = true;
    if (time === cursor.time) cursor.count += 1;
    else if (time > cursor.time) Object.assign(cursor, { time, count: 1 });
    return true;
  };
}

export class MergedLog {
  readonly view = new Store<{ lines: MergedLine[]; failures: Failure[] }>({ lines: [], failures: [] });
  private readonly readers = new Map<string, Reader>();
  /** They outlast their readers, because a source may be dropped and followed again. */
  private readonly cursors = new Map<string, Cursor>();
  private arrived: MergedLine[] = [];
  private lastId = 0;
  private batch?: ReturnType<typeof setTimeout>;

  /** Follows exactly these sources from now on. The lines of earlier ones stay. */
  follow(sources: Source[]) {
    const runs = new Map(sources.map(({ key, run }) => [key, run]));
    for (const [key, reader] of this.readers) {
      if (runs.get(key) === reader.source.run) continue;
      reader.stop.abort();
      this.readers.delete(key);
      this.schedule();
    }

    for (const source of sources) {
      if (this.readers.has(source.key)) continue;
      const cursor = this.cursors.get(source.key) ?? { time: "", count: 0 };
      const reader = { source, cursor, stop: new AbortController() };
      this.cursors.set(source.key, cursor);
      this.readers.set(source.key, reader);
      void this.read(reader);
    }
  }

  private async read(reader: Reader) {
    const { source, stop } = reader;
    while (!stop.signal.aborted) {
      try {
        await this.readToEnd(reader);
        if (!source.isRunning) return;
      } catch (error) {
        const code = codeOf(error);
        // A container that does not run may have no log, and a deleted pod has none.
        if (code === 404 || (code === 400 && !source.isRunning)) return;
        reader.failure = { source, code, message: messageOf(error) };
        this.schedule();
        if (code === 401 || code === 403) return;
      }
      await sleep(RETRY_MS, stop.signal);
    }
  }

  private async readToEnd(reader: Reader) {
    const { source, cursor, stop } = reader;
    const start = cursor.time ? `tailLines=${KEPT_LINES}&sinceTime=${cursor.time}` : `tailLines=${TAIL_LINES}`;
    const path = `${source.path}?container=${source.container}&follow=true&timestamps=true&${start}`;

    const isNew = resume(cursor);
    const add = (lines: string[]) => {
      for (const line of lines) {
        const [, seconds, decimals = "", text = line] = STAMPED_LINE.exec(line) ?? [];
        const time = seconds ? `${seconds}.${decimals.padEnd(9, "0")}Z` : cursor.time;
        if (isNew(time)) this.arrived.push({ id: ++this.lastId, time, text, source });
      }
      this.schedule();
    };
    const onOpen = () => {
      reader.failure = undefined;
      this.schedule();
    };

    const split = lineSplitter();
    await stream(path, { signal: stop.signal, onOpen, onData: (bytes) => add(split(bytes)) });
    if (!source.isRunning) add(split());
  }

  private schedule() {
    this.batch ??= setTimeout(() => this.publish(), BATCH_MS);
  }

  private publish() {
    const lines = this.view.value.lines.concat(this.arrived).sort((a, b) => compare(a.time, b.time) || a.id - b.id);
    const failures = [...this.readers.values()].flatMap(({ failure }) => failure ?? []);
    this.arrived = [];
    this.batch = undefined;
    this.view.set({ lines: lines.slice(-KEPT_LINES), failures });
  }
}
