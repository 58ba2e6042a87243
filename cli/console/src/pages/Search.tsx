// Finds objects of all kinds by name, label or address, and the console's pages by title.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { useCollections } from "../api/collection";
import { qualifiedName, servedKinds } from "../api/discovery";
import {
  CLAIMS,
  CONFIG_MAPS,
  INGRESSES,
  NODES,
  PODS,
  REPLICA_SETS,
  type Resource,
  SERVICES,
  STACK,
  WORKLOADS,
} from "../api/resources";
import type { ApiObject, GatewayRoute } from "../api/types";
import { compare, number } from "../model/format";
import { href, scope, stackHref } from "../router";
import { useStore } from "../store";
import { Icon } from "../ui/Icon";
import { useRouteKinds } from "./Routes";

const SHOWN_RESULTS = 50;
/** Among equally good matches, earlier kinds come first. */
const KINDS: Resource[] = [
  NODES,
  ...WORKLOADS.filter((resource) => resource !== REPLICA_SETS),
  SERVICES,
  INGRESSES,
  CONFIG_MAPS,
  CLAIMS,
  PODS,
];
/** The printed columns that are searched. */
const COLUMNS = /^(IP|Internal-IP|Cluster-IP|External-IP|Hosts|Address|Images)$/i;

export interface Destination {
  kind: string;
  name: string;
  address: string;
  namespace?: string;
  /** Labels, addresses, hosts and images. */
  details?: string[];
}

function destinationsOf(objects: ApiObject[]) {
  const stacks = new Map<string, Destination>();
  const found = objects.map(({ apiVersion, kind, metadata, cells = [] }): Destination => {
    const { namespace, name, labels = {} } = metadata;
    const stack = labels[STACK];
    if (stack && namespace && WORKLOADS.some((resource) => resource.kind === kind)) {
      const address = stackHref(namespace, stack);
      stacks.set(address, { kind: "Stack", name: stack, namespace, address });
    }

    const printed = cells.filter(({ column }) => COLUMNS.test(column.name)).map(({ value }) => String(value ?? ""));
    const details = [...printed, ...Object.entries(labels).map((pair) => pair.join("="))];
    return { kind, name, namespace, details, address: href({ apiVersion, kind }, metadata) ?? "" };
  });
  return [...stacks.values(), ...found];
}

function routeDestination(route: GatewayRoute): Destination {
  const { kind, metadata, spec } = route;
  const { namespace, name, labels = {} } = metadata;
  const details = [...(spec?.hostnames ?? []), ...Object.entries(labels).map((pair) => pair.join("="))];
  return { kind, name, namespace, details, address: href(route, metadata) ?? "" };
}

/** Those that contain every word, best first, each with the details that matched. */
function search(destinations: Destination[], words: string[]) {
  const matches = destinations.flatMap((destination) => {
    const { kind, namespace = "", details = [] } = destination;
    const name = destination.name.toLowerCase();
    const identity = `${kind.toLowerCase()} ${namespace}/${name}`;
    const others = words.filter((word) => !identity.includes(word));
    const hits = others.map((word) => details.find((detail) => detail.toLowerCase().includes(word)));
    if (hits.includes(undefined)) return [];

    const ranks = [words.includes(name), words.some((word) => name.includes(word)), true];
    return [{ ...destination, details: [...new Set(hits as string[])], rank: ranks.indexOf(true) }];
  });
  return matches.sort((a, b) => compare(a.rank, b.rank));
}

function SearchDialog({ pages, onClose }: { pages: Destination[]; onClose: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [query, setQuery] = useState("");
  const [position, setPosition] = useState(0);
  useLayoutEffect(() => dialog.current?.showModal(), []);

  const selected = useStore(scope);
  const namespace = useAllowed("list", PODS, { metadata: {} }) ? "" : selected;
  const { items, state } = useCollections(KINDS, { namespace, asTable: true });
  // Whole objects, because a definition need not print the hosts.
  const routes = useCollections(useRouteKinds(), { namespace });
  const kinds = useStore(servedKinds).items;
  const destinations = useMemo(() => {
    const lists = kinds.map(qualifiedName).map((name) => ({ kind: "Kind", name, address: `#/${name}` }));
    const newLists = lists.filter(({ address }) => !pages.some((page) => page.address === address));
    return [...pages, ...destinationsOf(items), ...routes.items.map(routeDestination), ...newLists];
  }, [pages, items, routes.items, kinds]);
  const states = [state, routes.state];

  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = words.length > 0 ? search(destinations, words) : [];
  const shown = matches.slice(0, SHOWN_RESULTS);
  const active = Math.max(0, Math.min(position, shown.length - 1));
  useEffect(
    () => dialog.current?.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest" }),
    [active, query],
  );

  const close = () => dialog.current?.close();
  const onKeyDown = (event: KeyboardEvent) => {
    const chosen = shown[active];
    if (event.key === "ArrowDown") setPosition(active + 1);
    else if (event.key === "ArrowUp") setPosition(active - 1);
    else if (event.key === "Enter" && chosen && !event.isComposing) {
      close();
      location.assign(chosen.address);
    } else return;
    event.preventDefault();
  };

  const summary = [
    states.includes("loading") && "Loading…",
    words.length > 0 && !states.includes("loading") && matches.length === 0 && "Nothing matches.",
    matches.length > shown.length && `The first ${shown.length} of ${number(matches.length)} matches.`,
    namespace ? `Searches the namespace ${namespace}.` : "Searches all namespaces.",
    states.includes("forbidden") && "Kinds that you may not list are left out.",
    states.includes("failed") && "Some kinds could not be read.",
  ];

  return (
    <dialog
      ref={dialog}
      class="search"
      aria-label="Search"
      onClose={onClose}
      onClick={({ target }) => target === dialog.current && close()}
    >
      <input
        role="combobox"
        aria-label="Search"
        aria-expanded={shown.length > 0}
        aria-controls="search-results"
        aria-activedescendant={shown.length > 0 ? `search-result-${active}` : undefined}
        placeholder="Name, kind, label, address, host or image"
        spellcheck={false}
        onInput={(event) => {
          setQuery(event.currentTarget.value);
          setPosition(0);
        }}
        onKeyDown={onKeyDown}
      />
      <div id="search-results" role="listbox" aria-label="Results">
        {shown.map(({ kind, name, namespace, details, address }, index) => (
          <a
            key={address}
            id={`search-result-${index}`}
            role="option"
            aria-selected={index === active}
            href={address}
            tabIndex={-1}
            onClick={close}
          >
            <span class="muted">{kind}</span>{" "}
            <span>
              {name} <span class="muted">{[namespace, ...details].filter(Boolean).join(" · ")}</span>
            </span>
          </a>
        ))}
      </div>
      <p class="footnote" role="status">
        {summary.filter(Boolean).join(" ")}
      </p>
    </dialog>
  );
}

export function Search({ pages }: { pages: Destination[] }) {
  const [isOpen, setOpen] = useState(false);
  useLayoutEffect(() => {
    const open = (event: KeyboardEvent) => {
      // In a shell, Ctrl+K deletes the rest of the line. On macOS, it does so in the editor too.
      const isTaken = event.defaultPrevented || (event.target as Element).closest("dialog, .terminal-frame");
      if (event.key !== "k" || !(event.ctrlKey || event.metaKey) || isTaken) return;
      event.preventDefault();
      setOpen(true);
    };
    addEventListener("keydown", open);
    return () => removeEventListener("keydown", open);
  }, []);

  return (
    <>
      <button class="find" aria-label="Search" aria-keyshortcuts="Control+K Meta+K" onClick={() => setOpen(true)}>
        <Icon name="search" />
        <span class="wide">Search</span>
        <kbd class="wide">Ctrl+K</kbd>
      </button>
      {isOpen && <SearchDialog pages={pages} onClose={() => setOpen(false)} />}
    </>
  );
}
