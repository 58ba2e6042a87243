// The color theme: the user's choice, or else the system's.

import { savedStore, Store, useStore } from "../store";

/** "light", "dark" or "". */
export const theme = savedStore(localStorage, "theme", "");

const query = matchMedia("(prefers-color-scheme: dark)");
const systemIsDark = new Store(query.matches);
query.addEventListener("change", () => systemIsDark.set(query.matches));

export function useIsDark() {
  const [chosen, system] = [useStore(theme), useStore(systemIsDark)];
  return chosen ? chosen === "dark" : system;
}
