// The session with `skein console`. Its token is in localStorage, which, unlike a cookie, other ports cannot read.

import { Store } from "../store";

interface Session {
  token: string;
  /** The value of `--namespace`. */
  namespace: string | null;
}

const KEY = "session";

/** Set when the server rejects the session. */
export const signedOut = new Store(false);

export function session() {
  return JSON.parse(localStorage.getItem(KEY) ?? "null") as Session | null;
}

/** Exchanges the login token in the address, if there is one, and removes it from the browser's history. */
export async function signIn() {
  const login = /^#login=([\w-]*)/.exec(location.hash)?.[1];
  if (login === undefined) return;
  history.replaceState(null, "", "#/");
  const response = await fetch("/session", { method: "POST", headers: { Authorization: `Bearer ${login}` } });
  if (!response.ok) return;
  localStorage.setItem(KEY, await response.text());
  sessionStorage.removeItem("namespace");
}
