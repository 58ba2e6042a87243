// Reads a report that cannot be watched, again and again while a page shows it. Components share one poll.

import { useLayoutEffect } from "preact/hooks";
import { sleep, Store, useStore } from "../store";
import type { Snapshot } from "./collection";
import { generation } from "./connection";
import { codeOf, messageOf, request } from "./http";

/** An unused report is kept this long, for the next page. */
const LINGER_MS = 15_000;
const RETRY_MS = 3000;
const REFUSED_RETRY_MS = 15_000;
/** A slow report is read less often: the pause is this many times as long as the request, up to a limit. */
const PAUSE_FACTOR = 4;
const LONGEST_BACKOFF_MS = 15_000;

export interface Report<T> extends Omit<Snapshot<T>, "items"> {
  /** After an error, this is the last known one. */
  value?: T;
  /** The HTTP status of an error. */
  code?: number;
}

const polls = new Map<string, Poll<unknown>>();
const DISABLED = new Store<Report<never>>({ state: "loading" });

class Poll<T> {
  readonly report = new Store<Report<T>>({ state: "loading" });
  private users = 0;
  private attempt?: AbortController;
  private linger?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly path: string,
    private readonly intervalMs: number,
  ) {}

  /** Returns the function that releases it. */
  acquire() {
    this.users += 1;
    clearTimeout(this.linger);
    if (!this.attempt) void this.run();

    return () => {
      this.users -= 1;
      if (this.users > 0) return;
      this.interrupt();
      this.linger = setTimeout(() => polls.delete(this.path), LINGER_MS);
    };
  }

  /** Ends the current request or pause. */
  interrupt() {
    this.attempt?.abort();
  }

  private async run() {
    const unsubscribe = generation.subscribe(() => this.interrupt());
    while (this.users > 0) {
      const { signal } = (this.attempt = new AbortController());
      const isWanted = !document.hidden || this.report.value.state === "loading";
      await sleep(isWanted ? await this.read(signal) : RETRY_MS, signal);
    }

    this.attempt = undefined;
    unsubscribe();
  }

  /** Returns the pause before the next read. */
  private async read(signal: AbortSignal) {
    const started = performance.now();
    try {
      this.report.set({ state: "live", value: await request<T>(this.path, { signal }) });
      return Math.max(this.intervalMs, Math.min(PAUSE_FACTOR * (performance.now() - started), LONGEST_BACKOFF_MS));
    } catch (error) {
      if (signal.aborted) return 0;

      const code = codeOf(error);
      const isRefused = code >= 400 && code < 500;
      const value = isRefused ? undefined : this.report.value.value;
      this.report.set({ state: code === 403 ? "forbidden" : "failed", value, code, message: messageOf(error) });
      return isRefused ? REFUSED_RETRY_MS : RETRY_MS;
    }
  }
}

function sharedPoll<T>(path: string, intervalMs: number) {
  const poll = (polls.get(path) as Poll<T> | undefined) ?? new Poll<T>(path, intervalMs);
  polls.set(path, poll);
  return poll;
}

/** Without a path, nothing is read. */
export function useReport<T>(path: string | undefined, intervalMs: number): Report<T> {
  const poll = path === undefined ? undefined : sharedPoll<T>(path, intervalMs);
  const report = useStore<Report<T>>(poll?.report ?? DISABLED);
  useLayoutEffect(() => poll?.acquire(), [poll]);
  return report;
}

/** Reads a report again at once. Until then it is loading, and keeps its value. */
export function refresh(path: string) {
  const poll = polls.get(path);
  poll?.report.set({ state: "loading", value: poll.report.value.value });
  poll?.interrupt();
}
