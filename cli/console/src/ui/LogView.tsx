// The lines of a log with their filter. It stays at the end until the user scrolls up.

import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Health } from "../model/health";
import { Badge, Note, withoutEscapes } from "./basics";

const COLORS = 6;

export interface Line {
  id: number;
  text: string;
  /** Where it comes from, in a merged log. */
  origin?: string;
}

export function useToggle(label: string, initial = false) {
  const [isOn, setOn] = useState(initial);
  const control = (
    <label>
      <input type="checkbox" checked={isOn} onChange={() => setOn(!isOn)} /> {label}
    </label>
  );
  return [isOn, control] as const;
}

interface Props {
  lines: Line[];
  state: Health;
  picker?: ComponentChildren;
  controls: ComponentChildren;
}

export function LogView({ lines, state, picker, controls }: Props) {
  const [search, setSearch] = useState("");
  const [wrap, wrapControl] = useToggle("Wrap", true);
  const wanted = search.toLowerCase();
  const shown = lines.filter(({ origin, text }) =>
    (origin ? `${origin} ${text}` : text).toLowerCase().includes(wanted),
  );

  const view = useRef<HTMLPreElement>(null);
  const isAtEnd = useRef(true);
  useLayoutEffect(() => {
    if (isAtEnd.current) view.current?.scrollTo({ top: view.current.scrollHeight });
  });

  const colors = useRef(new Map<string, number>()).current;
  const colorOf = (origin: string) => {
    if (!colors.has(origin)) colors.set(origin, colors.size % COLORS);
    return `origin-${colors.get(origin)}`;
  };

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
        {wrapControl}
        {controls}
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
        {shown.map(({ id, origin, text }) => (
          <div key={id}>
            {origin && <span class={colorOf(origin)}>{origin} </span>}
            {withoutEscapes(text) || " "}
          </div>
        ))}
        {shown.length === 0 && !state.reason && <i>{search ? "No lines match the filter." : "No output."}</i>}
      </pre>
    </section>
  );
}
