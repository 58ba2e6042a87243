// Reads a report that cannot be watched, again and again while its page is open.

import { useEffect, useState } from "preact/hooks";
import { sleep } from "../store";
import type { Snapshot } from "./collection";
import { codeOf, messageOf, request } from "./http";

export interface Report<T> extends Omit<Snapshot<T>, "items"> {
  /** After an error, this is the last known one. */
  value?: T;
}

/** A change of `round` reads it again at once. */
export function useReport<T>(path: string, intervalMs: number, round = 0): Report<T> {
  const [report, setReport] = useState<Report<T>>({ state: "loading" });
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    const read = async () => {
      try {
        setReport({ state: "live", value: await request<T>(path, { signal }) });
      } catch (error) {
        const state = codeOf(error) === 403 ? "forbidden" : "failed";
        if (!signal.aborted) setReport(({ value }) => ({ state, value, message: messageOf(error) }));
        if (state === "forbidden") stop.abort();
      }
    };
    void (async () => {
      setReport(({ value }) => ({ state: "loading", value }));
      await read();
      while (!signal.aborted) {
        await sleep(intervalMs, signal);
        if (!signal.aborted && !document.hidden) await read();
      }
    })();
    return () => stop.abort();
  }, [path, intervalMs, round]);
  return report;
}
