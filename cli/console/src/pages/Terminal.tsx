// A shell in a container.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal as Emulator } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useRef, useState } from "preact/hooks";
import { codeOf, messageOf, stream } from "../api/http";
import type { Health } from "../model/health";
import { Badge, Note } from "../ui/basics";
import { withStyleSheets } from "../ui/inlineStyles";
import type { ContainerProps } from "./Pod";

const SHELL = ["sh", "-c", "command -v bash >/dev/null && exec bash; exec sh"];

/** Returns the function that ends the session. */
function connect(element: HTMLElement, path: string, report: (state: Health) => void) {
  const { fontFamily, backgroundColor, color } = getComputedStyle(element);
  const emulator = new Emulator({
    fontFamily,
    fontSize: 13,
    lineHeight: 1.2,
    scrollback: 5000,
    theme: { background: backgroundColor, foreground: color, red: "#ff7f86", blue: "#6fb0ff", magenta: "#d49bf0" },
  });
  const fit = new FitAddon();
  emulator.loadAddon(fit);
  const removeStyles = withStyleSheets(() => emulator.open(element));
  // Tab belongs to the shell, so this is the keyboard's way out.
  emulator.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(element);
  const onOpen = (socket: WebSocket) => {
    const send = (data: string | Uint8Array<ArrayBuffer>) => socket.readyState === WebSocket.OPEN && socket.send(data);
    const sendSize = () => send(JSON.stringify({ width: emulator.cols, height: emulator.rows }));
    emulator.onData((text) => send(new TextEncoder().encode(text)));
    emulator.onBinary((text) => send(Uint8Array.from(text, (character) => character.charCodeAt(0))));
    emulator.onResize(sendSize);
    sendSize();
    emulator.focus();
    report({ tone: "good", label: "Connected" });
  };
  const stop = new AbortController();
  report({ tone: "busy", label: "Connecting" });
  stream(path, { signal: stop.signal, onOpen, onData: (bytes) => emulator.write(bytes) }).then(
    (code) => report({ tone: "idle", label: `Exited with code ${code}` }),
    (error) => {
      const reason =
        codeOf(error) === 403 ? "You do not have permission to run commands in this pod." : messageOf(error);
      if (!stop.signal.aborted) report({ tone: "warn", label: "Disconnected", reason });
    },
  );
  return () => {
    stop.abort();
    observer.disconnect();
    emulator.dispose();
    removeStyles();
  };
}

export function Terminal({ pod, container, picker }: ContainerProps) {
  const element = useRef<HTMLDivElement>(null);
  const [state, setState] = useState<Health>({ tone: "busy", label: "Connecting" });
  const [session, setSession] = useState(0);
  const query = new URLSearchParams([
    ...Object.entries({ container, stdin: "true", tty: "true", env: "TERM=xterm-256color" }),
    ...SHELL.map((word) => ["command", word]),
  ]);
  const path = `/skein/v1/exec/${pod.metadata.namespace}/${pod.metadata.name}?${query}`;
  useEffect(() => (element.current ? connect(element.current, path, setState) : undefined), [path, session]);
  return (
    <section class="card fill" aria-label="Terminal">
      <header>
        {picker}
        <button onClick={() => setSession(session + 1)}>New session</button>
        <span class="muted wide">Shift+Tab moves the focus out of the terminal.</span>
        <span class="count">
          <Badge {...state} />
        </span>
      </header>
      {state.reason && <Note tone={state.tone}>{state.reason}</Note>}
      <div class="code screen terminal-frame">
        <div ref={element} />
      </div>
    </section>
  );
}
