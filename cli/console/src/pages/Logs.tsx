// Follows a container's log.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { generation } from "../api/connection";
import { codeOf, lineSplitter, messageOf, stream } from "../api/http";
import { objectPath, PODS } from "../api/resources";
import type { Health } from "../model/health";
import { sleep, useStore } from "../store";
import { Badge, Note } from "../ui/basics";
import type { ContainerProps } from "./Pod";

const TAIL_LINES = 1000;
const KEPT_LINES = 2000;
const BATCH_MS = 200;
const RETRY_MS = 2000;
// eslint-disable-next-line no-control-regex -- color codes start with ESC
const ESCAPES = /\x1b\[[0-9;?]*[a-zA-Z]|\r$/g;

interface Line {
  id: number;
  text: string;
}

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
      kept = kept.concat(texts.map((text) => ({ id: id++, text: text.replace(ESCAPES, "") }))).slice(-KEPT_LINES);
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

function useToggle(label: string, initial = false) {
  const [isOn, setOn] = useState(initial);
  const control = (
    <label>
      <input type="checkbox" checked={isOn} onChange={() => setOn(!isOn)} /> {label}
    </label>
  );
  return [isOn, control] as const;
}

export function Logs({ pod, container, status, picker }: ContainerProps) {
  const [search, setSearch] = useState("");
  const [timestamps, timestampsControl] = useToggle("Timestamps");
  const [wrap, wrapControl] = useToggle("Wrap", true);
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
  const shown = lines.filter(({ text }) => text.toLowerCase().includes(search.toLowerCase()));
  const view = useRef<HTMLPreElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) view.current?.scrollTo({ top: view.current.scrollHeight });
  });
  return (
    <section class="card fill" aria-label="Logs">
      <header>
        {picker}
        <input
          type="search"
          aria-label="Filter lines"
          placeholder="Filter lines"
          onInput={(event) => setSearch(event.currentTarget.value)}
        />
        {timestampsControl}
        {wrapControl}
        {hasPrevious && previousControl}
        <span class="count">
          <Badge {...state} />
        </span>
      </header>
      {state.reason && <Note tone={state.tone}>{state.reason}</Note>}
      <pre
        ref={view}
        class={`code screen ${wrap ? "wrap" : ""}`}
        role="log"
        aria-live="off"
        tabIndex={0}
        onScroll={({ currentTarget: { scrollHeight, scrollTop, clientHeight } }) =>
          (isAtEnd.current = scrollHeight - scrollTop - clientHeight < 20)
        }
      >
        {shown.map(({ id, text }) => (
          <div key={id}>{text || " "}</div>
        ))}
        {shown.length === 0 && !state.reason && <i>{search ? "No lines match the filter." : "No output."}</i>}
      </pre>
    </section>
  );
}
