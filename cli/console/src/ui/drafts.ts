// Unsaved text. It outlives a visit to another page and a reload, but not its browser tab.

import { Store, useStore } from "../store";

const drafts = new Map<string, Store<string | undefined>>();

const storageKey = (key: string) => `draft/${key}`;

/** Keeps a draft only in memory until it changes again. */
export const removeFromStorage = (key: string) => sessionStorage.removeItem(storageKey(key));

function save(key: string, text?: string) {
  try {
    if (text === undefined) removeFromStorage(key);
    else sessionStorage.setItem(storageKey(key), text);
  } catch {
    // The storage is full. After a reload, an older version must not pass for the draft.
    removeFromStorage(key);
  }
}

export function discardDraft(key: string) {
  drafts.get(key)?.set(undefined);
  removeFromStorage(key);
}

/** The draft, if there is one, and the function that replaces or discards it. A sensitive one stays in memory. */
export function useDraft(key: string, isSensitive = false) {
  const store = drafts.get(key) ?? new Store(sessionStorage.getItem(storageKey(key)) ?? undefined);
  drafts.set(key, store);

  const set = (text?: string) => {
    store.set(text);
    if (!isSensitive) save(key, text);
  };
  return [useStore(store), set] as const;
}
