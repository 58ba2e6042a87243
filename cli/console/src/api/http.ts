// Requests and streams, through the console's server (cli/commands/src/commands/console/stream.rs describes the messages).

import { session, signedOut } from "./session";

const TIMEOUT_MS = 30_000;
const NO_SERVER = "'skein console' does not respond. Is it still running?";

/** `code` is an HTTP status, or 0 if there was no response. */
export class ApiError extends Error {
  constructor(
    readonly code: number,
    message: string,
  ) {
    super(message);
  }
}

export const codeOf = (error: unknown) => (error instanceof ApiError ? error.code : 0);
export const messageOf = (error: unknown) => (error instanceof Error ? error.message : String(error));

export interface RequestOptions {
  method?: string;
  /** A string is sent as it is, anything else as JSON. */
  body?: unknown;
  type?: string;
  signal?: AbortSignal;
  timeoutMs?: number;
  onWarning?: (text: string) => void;
}

export async function request<T>(path: string, options: RequestOptions = {}): Promise<T> {
  const { method, body, type = "application/json", signal, timeoutMs = TIMEOUT_MS, onWarning } = options;
  const attempt = new AbortController();
  const abort = () => attempt.abort();
  const timer = setTimeout(abort, signal?.aborted ? 0 : timeoutMs);
  signal?.addEventListener("abort", abort);
  try {
    const response = await fetch(path, {
      method,
      headers: { Authorization: `Bearer ${session()?.token ?? ""}`, "Content-Type": type },
      body: typeof body === "string" ? body : JSON.stringify(body),
      credentials: "omit",
      signal: attempt.signal,
    });
    if (response.status === 401) signedOut.set(true);
    const value = (await response.json()) as T & { message?: string };
    if (!response.ok) throw new ApiError(response.status, value.message ?? response.statusText);
    for (const [, text = ""] of response.headers.get("Warning")?.matchAll(/299 - "((?:[^"\\]|\\.)*)"/g) ?? []) {
      onWarning?.(text.replace(/\\(.)/g, "$1"));
    }
    return value;
  } catch (error) {
    if (error instanceof ApiError) throw error;
    throw new ApiError(0, attempt.signal.aborted ? "The request timed out." : NO_SERVER);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }
}

interface StreamHandlers {
  signal: AbortSignal;
  onOpen?: (socket: WebSocket) => void;
  /** An exception ends the stream. */
  onData: (bytes: Uint8Array) => void;
}

/** Resolves with the exit code when the stream ends by itself. */
export function stream(path: string, { signal, onOpen, onData }: StreamHandlers) {
  return new Promise<number>((resolve, reject) => {
    const socket = new WebSocket(`ws://${location.host}${path}`, ["skein", `skein.session.${session()?.token ?? ""}`]);
    const end = (result: number | Error) => {
      signal.removeEventListener("abort", abort);
      socket.onmessage = socket.onclose = null;
      // Browsers log an error for a socket that is closed during its handshake.
      if (socket.readyState === WebSocket.CONNECTING) socket.onopen = () => socket.close();
      else socket.close();
      if (typeof result === "number") resolve(result);
      else reject(result);
    };
    const abort = () => end(new ApiError(0, "The stream was interrupted."));
    socket.binaryType = "arraybuffer";
    socket.onclose = () => end(new ApiError(0, NO_SERVER));
    socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
      try {
        if (typeof data !== "string") return onData(new Uint8Array(data));
        const { open, exit, code = 0, message = "" } = JSON.parse(data) as Control;
        if (open) onOpen?.(socket);
        else end(exit ?? new ApiError(code, message));
      } catch (error) {
        end(error as Error);
      }
    };
    signal.addEventListener("abort", abort);
    if (signal.aborted) abort();
  });
}

interface Control {
  open?: boolean;
  exit?: number;
  code?: number;
  message?: string;
}

/** Splits chunks of UTF-8 into lines. Without a chunk, it returns the unfinished last line. */
export function lineSplitter() {
  const decoder = new TextDecoder();
  let rest = "";
  return (bytes?: Uint8Array) => {
    if (!bytes) return rest ? [rest] : [];
    const lines = (rest + decoder.decode(bytes, { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    return lines;
  };
}
