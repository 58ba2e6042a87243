// Keeps a list of objects current by listing and watching. Components share one watch, and see changes in batches.

import { useLayoutEffect, useMemo, useState } from "preact/hooks";
import { sleep, Store, useStore } from "../store";
import { generation } from "./connection";
import { ApiError, codeOf, lineSplitter, messageOf, request, stream } from "./http";
import { collectionPath, type Resource } from "./resources";
import type { ApiObject, Cell } from "./types";

const PAGE = "1000";
const BATCH_MS = 200;
const RETRY_MS = 1000;
const FORBIDDEN_RETRY_MS = 15_000;
/** An unused watch stays open this long, for the next page. */
const LINGER_MS = 10_000;
/** A watch that outlasts its timeout leads to a dead node. */
const WATCH_SECONDS = 30;
const WATCH_GRACE_SECONDS = 10;

export interface Snapshot<T> {
  /** After an error, these are the last known objects. */
  items: T[];
  state: "loading" | "live" | "forbidden" | "failed";
  /** What to tell the user in the last two states. */
  message?: string;
}

export interface Filter {
  namespace?: string;
  labelSelector?: string;
  fieldSelector?: string;
  /** Reads only the metadata and the printed columns. */
  asTable?: boolean;
}

interface Table<T> {
  /** A watch sends them only once. */
  columnDefinitions?: Cell["column"][] | null;
  rows?: { cells: Cell["value"][]; object: T }[] | null;
}

interface List<T> extends Table<T> {
  metadata: { resourceVersion: string; continue?: string };
  items?: T[];
}

type WatchEvent<T> =
  | { type: "ADDED" | "MODIFIED" | "DELETED" | "BOOKMARK"; object: T & Table<T> }
  | { type: "ERROR"; object: { code: number; message: string } };

/** The collections that are interrupted. */
export const interrupted = new Store<readonly unknown[]>([]);

const collections = new Map<string, Collection<ApiObject>>();

class Collection<T extends ApiObject> {
  readonly snapshot = new Store<Snapshot<T>>({ items: [], state: "loading" });
  private objects = new Map<string, T>();
  private version = "";
  private columns: Cell["column"][] = [];
  private users = 0;
  private attempt?: AbortController;
  private batch?: ReturnType<typeof setTimeout>;
  private linger?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly key: string,
    private readonly resource: Resource<T>,
    private readonly filter: Filter,
  ) {}

  /** Returns the function that releases it. */
  acquire() {
    this.users += 1;
    clearTimeout(this.linger);
    if (!this.attempt) void this.run();
    return () => {
      this.users -= 1;
      if (this.users > 0) return;
      this.linger = setTimeout(() => {
        collections.delete(this.key);
        this.attempt?.abort();
      }, LINGER_MS);
    };
  }

  private async run() {
    const unsubscribe = generation.subscribe(() => this.attempt?.abort());
    while (collections.get(this.key) === this) {
      const { signal } = (this.attempt = new AbortController());
      let isListed = false;
      try {
        await this.list(signal);
        isListed = true;
        for (;;) await this.watch(signal);
      } catch (error) {
        const code = codeOf(error);
        if (code === 401) break;
        if (signal.aborted) continue;
        // An expired watch, and a user who may list but not watch, only need another list.
        if (code === 403 && !isListed) this.forbid();
        else if (code !== 403 && code !== 410) this.publish("failed", messageOf(error));
        await sleep(code === 403 ? FORBIDDEN_RETRY_MS : RETRY_MS, signal);
      }
    }
    unsubscribe();
    this.publish("loading");
  }

  private path(parameters: Record<string, string>) {
    const { namespace, labelSelector = "", fieldSelector = "", asTable } = this.filter;
    const includeObject = asTable ? "Metadata" : "";
    const query = Object.entries({ labelSelector, fieldSelector, includeObject, ...parameters }).filter(
      ([, value]) => value,
    );
    return `${collectionPath(this.resource, namespace)}?${new URLSearchParams(query)}`;
  }

  private async list(signal: AbortSignal) {
    const objects = new Map<string, T>();
    let next = "";
    do {
      const list: List<T> = await request(this.path({ limit: PAGE, continue: next }), { signal });
      for (const object of list.items ?? this.rowsOf(list)) objects.set(object.metadata.uid, this.normalize(object));
      next = list.metadata.continue ?? "";
      this.version = list.metadata.resourceVersion;
    } while (next);
    this.objects = objects;
    this.publish("live");
  }

  private async watch(signal: AbortSignal) {
    const timeoutSeconds = String(WATCH_SECONDS);
    const path = this.path({
      watch: "true",
      allowWatchBookmarks: "true",
      resourceVersion: this.version,
      timeoutSeconds,
    });
    const watchdog = setTimeout(() => this.attempt?.abort(), (WATCH_SECONDS + WATCH_GRACE_SECONDS) * 1000);
    const split = lineSplitter();
    const onData = (bytes: Uint8Array) => split(bytes).forEach((line) => this.apply(JSON.parse(line) as WatchEvent<T>));
    await stream(path, { signal, onData }).finally(() => clearTimeout(watchdog));
    await sleep(BATCH_MS, signal);
  }

  private apply({ type, object }: WatchEvent<T>) {
    if (type === "ERROR") throw new ApiError(object.code, object.message);
    this.version = object.metadata.resourceVersion;
    if (type === "BOOKMARK") return;
    for (const one of this.filter.asTable ? this.rowsOf(object) : [object]) {
      this.version = one.metadata.resourceVersion;
      if (type === "DELETED") this.objects.delete(one.metadata.uid);
      else this.objects.set(one.metadata.uid, this.normalize(one));
    }
    this.batch ??= setTimeout(() => this.publish("live"), BATCH_MS);
  }

  private rowsOf({ columnDefinitions, rows }: Table<T>): T[] {
    if (columnDefinitions?.length) this.columns = columnDefinitions;
    const { apiVersion, kind } = this.resource;
    const received = Date.now();
    return (rows ?? []).map(({ cells, object }) => ({
      ...object,
      apiVersion,
      kind,
      cells: this.columns.map((column, index) => ({ column, value: cells[index] ?? null, received })),
    }));
  }

  /** A list's items have no kind. */
  private normalize(object: T): T {
    delete object.metadata.managedFields;
    return Object.assign({ apiVersion: this.resource.apiVersion, kind: this.resource.kind }, object);
  }

  private forbid() {
    const { namespace } = this.filter;
    const scope = !this.resource.namespaced ? "" : namespace ? ` in the namespace ${namespace}` : " in all namespaces";
    this.objects.clear();
    this.publish("forbidden", `You do not have permission to list ${this.resource.plural}${scope}.`);
  }

  private publish(state: Snapshot<T>["state"], message?: string) {
    clearTimeout(this.batch);
    this.batch = undefined;
    if ((state === "failed") !== interrupted.value.includes(this)) {
      interrupted.set(
        state === "failed" ? [...interrupted.value, this] : interrupted.value.filter((one) => one !== this),
      );
    }
    this.snapshot.set({ items: [...this.objects.values()], state, message });
  }
}

function sharedCollection<T extends ApiObject>(resource: Resource<T>, filter: Filter) {
  const scope = resource.namespaced ? filter.namespace : "";
  const key = [collectionPath(resource, scope), filter.labelSelector, filter.fieldSelector, filter.asTable].join("\n");
  const collection = (collections.get(key) as Collection<T> | undefined) ?? new Collection(key, resource, filter);
  collections.set(key, collection);
  return collection;
}

export function useCollection<T extends ApiObject>(resource: Resource<T>, filter: Filter = {}): Snapshot<T> {
  const collection = sharedCollection(resource, filter);
  const snapshot = useStore(collection.snapshot);
  useLayoutEffect(() => collection.acquire(), [collection]);
  return snapshot;
}

/** Several collections as one, in the worst of their states. */
function combine<T>(parts: Snapshot<T>[]): Snapshot<T> {
  const state = (["loading", "failed", "forbidden"] as const).find((one) => parts.some((part) => part.state === one));
  const messages = new Set(parts.flatMap((part) => part.message ?? []));
  return { items: parts.flatMap((part) => part.items), state: state ?? "live", message: [...messages].join(" ") };
}

/** The objects of several kinds. `resources` must be a constant. */
export function useCollections<T extends ApiObject>(resources: Resource<T>[], filter: Filter): Snapshot<T> {
  const { namespace, labelSelector, asTable } = filter;
  const parts = useMemo(
    () => resources.map((resource) => sharedCollection(resource, { namespace, labelSelector, asTable })),
    [resources, namespace, labelSelector, asTable],
  );

  const [changes, setChanges] = useState(0);
  useLayoutEffect(() => {
    const onChange = () => setChanges((count) => count + 1);
    const releases = parts.flatMap((part) => [part.snapshot.subscribe(onChange), part.acquire()]);
    return () => releases.forEach((release) => release());
  }, [parts]);

  // eslint-disable-next-line react-hooks/exhaustive-deps -- `changes` stands for the snapshots
  return useMemo(() => combine(parts.map(({ snapshot }) => snapshot.value)), [parts, changes]);
}
