// Follows a container's log.

import { useEffect, useState } from "preact/hooks";
import { generation } from "../api/connection";
import { codeOf, lineSplitter, messageOf, stream } from "../api/http";
import { objectPath, PODS } from "../api/resources";
import type { Health } from "../model/health";
import { sleep, useStore } from "../store";
import { type Line, LogView, useToggle } from "../ui/LogView";
import type { ContainerProps } from "./Pod";

const TAIL_LINES = 1000;
const KEPT_LINES = 2000;
const BATCH_MS = 200;
const RETRY_MS = 2000;

/** Starts over when `run` changes. While the container runs, the end of its log is an interruption. */
function useLog(path: string, run: string, isRunning: boolean) {
  const [lines, setLines] = useState<Line[]>([]);
  const [state, setState] = useState<Health>({ tone: "busy", label: "Connecting" });
  useEffect(() => setLines([]), [path]);
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    let [kept, id, isChanged] = [[] as Line[], 0, false];
    const add = (texts: string[]) => {
      kept = kept.concat(texts.map((text) => ({ id: id++, text }))).slice(-KEPT_LINES);
      isChanged = true;
    };
    const batch = setInterval(() => {
      if (isChanged) setLines(kept);
      isChanged = false;
    }, BATCH_MS);
    const onOpen = () => {
      [kept, id, isChanged] = [[], 0, true];
      setState({ tone: "good", label: "Following" });
    };
    const follow = async () => {
      while (!signal.aborted) {
        const split = lineSplitter();
        try {
          await stream(path, { signal, onOpen, onData: (bytes) => add(split(bytes)) });
          add(split());
          if (!isRunning) return setState({ tone: "idle", label: "End of log" });
          setState({ tone: "warn", label: "Reconnecting" });
        } catch (error) {
          if (signal.aborted) return;
          const code = codeOf(error);
          const reason = code === 403 ? "You do not have permission to read this pod's logs." : messageOf(error);
          if ([401, 403, 404].includes(code) || (code === 400 && !isRunning))
            return setState({ tone: "idle", label: "Unavailable", reason });
          setState({ tone: "warn", label: "Reconnecting", reason });
        }
        await sleep(RETRY_MS, signal);
      }
    };
    void follow();
    return () => {
      stop.abort();
      clearInterval(batch);
    };
  }, [path, run, isRunning]);
  return { lines, state };
}

export function Logs({ pod, container, status, picker }: ContainerProps) {
  const [timestamps, timestampsControl] = useToggle("Timestamps");
  const [wantsPrevious, previousControl] = useToggle("Previous run");
  const hasPrevious = Boolean(status?.restartCount);
  const previous = wantsPrevious && hasPrevious;
  const query = `container=${container}&tailLines=${TAIL_LINES}&follow=${!previous}&previous=${previous}&timestamps=${timestamps}`;
  const run = `${status?.containerID} ${useStore(generation)}`;
  const { lines, state } = useLog(
    `${objectPath(PODS, pod)}/log?${query}`,
    run,
    !previous && Boolean(status?.state?.running),
  );
  const controls = (
    <>
      {timestampsControl}
      {hasPrevious && previousControl}
    </>
  );
  return <LogView {...{ lines, state, picker, controls }} />;
}
