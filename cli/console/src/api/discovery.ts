// The kinds that the cluster serves, from its discovery documents, which every user may read.

import { useEffect } from "preact/hooks";
import { Store, useStore } from "../store";
import type { Snapshot } from "./collection";
import { messageOf, request } from "./http";
import { groupOf, type Resource } from "./resources";

interface Entry {
  resource: string;
  responseKind?: { kind: string };
  scope: string;
  verbs?: string[];
  subresources?: { subresource: string }[];
}

interface Discovery {
  items: { metadata: { name?: string }; versions: { version: string; resources?: Entry[] }[] }[];
}

const REFRESH_MS = 10_000;
/** The built-in groups that have a dot. Every custom group has one. */
const BUILT_IN = new RegExp(
  String.raw`^(skein\.dev|(admissionregistration|apiextensions|apiregistration|authentication|authorization|` +
    String.raw`certificates|coordination|discovery|events|flowcontrol\.apiserver|metrics|networking|node|` +
    String.raw`rbac\.authorization|resource|scheduling|storage)\.k8s\.io)$`,
);
/** The console's server does not forward users, which hold the hashes of passwords. */
const NOT_FORWARDED = "users.skein.dev";

/** Each kind that can be watched, in its preferred version. Built-in kinds are first. */
export const servedKinds = new Store<Snapshot<Resource>>({ items: [], state: "loading" });

export const isCustom = (resource: Resource) => groupOf(resource).includes(".") && !BUILT_IN.test(groupOf(resource));

/** `PLURAL.GROUP`, or `PLURAL` in the core group. It names a kind's page, and a custom kind's definition. */
export const qualifiedName = (resource: Resource) => [resource.plural, groupOf(resource)].filter(Boolean).join(".");

function resourceOf(apiVersion: string, { resource, responseKind, scope, verbs = [], subresources = [] }: Entry) {
  return {
    apiVersion,
    kind: responseKind?.kind ?? "",
    plural: resource,
    namespaced: scope === "Namespaced",
    verbs,
    hasInlineStatus: !subresources.some(({ subresource }) => subresource === "status"),
  };
}

function kindsOf(groups: Discovery["items"]): Resource[] {
  const kinds = new Map<string, Resource>();
  for (const { metadata, versions } of groups) {
    for (const { version, resources = [] } of versions) {
      for (const entry of resources) {
        const kind = resourceOf(metadata.name ? `${metadata.name}/${version}` : version, entry);
        if (kind.verbs.includes("watch") && !kinds.has(qualifiedName(kind))) kinds.set(qualifiedName(kind), kind);
      }
    }
  }

  kinds.delete(NOT_FORWARDED);
  return [...kinds.values()];
}

export async function discover() {
  try {
    const documents = await Promise.all(["/api", "/apis"].map((path) => request<Discovery>(path)));
    const snapshot: Snapshot<Resource> = { items: kindsOf(documents.flatMap(({ items }) => items)), state: "live" };
    // Unchanged kinds keep their identity, so that pages do not repeat their requests.
    if (JSON.stringify(snapshot) !== JSON.stringify(servedKinds.value)) servedKinds.set(snapshot);
  } catch (error) {
    servedKinds.set({ ...servedKinds.value, state: "failed", message: messageOf(error) });
  }
}

/** Discovery cannot be watched. A change of `cause` reads it again at once. */
export function useServedKinds(cause?: unknown) {
  useEffect(() => {
    void discover();
    const timer = setInterval(() => document.hidden || void discover(), REFRESH_MS);
    return () => clearInterval(timer);
  }, [cause]);
  return useStore(servedKinds);
}
