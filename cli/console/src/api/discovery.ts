// The custom kinds that the cluster serves, from its discovery document, which every user may read.

import { Store } from "../store";
import type { Snapshot } from "./collection";
import { messageOf, request } from "./http";
import { groupOf, type Resource } from "./resources";

interface Discovery {
  items: {
    metadata: { name: string };
    versions: { version: string; resources?: { resource: string; responseKind: { kind: string }; scope: string }[] }[];
  }[];
}

/** The built-in groups that have a dot. Every custom group has one. */
const BUILT_IN = new RegExp(
  String.raw`^(skein\.dev|(admissionregistration|apiextensions|apiregistration|authentication|authorization|` +
    String.raw`certificates|coordination|discovery|events|metrics|networking|node|rbac\.authorization|` +
    String.raw`scheduling|storage)\.k8s\.io)$`,
);

/** Each kind once, in its preferred version. */
export const customKinds = new Store<Snapshot<Resource>>({ items: [], state: "loading" });

/** The name of a custom kind's definition, which is also the address of its page. */
export const definitionName = (resource: Resource) => `${resource.plural}.${groupOf(resource)}`;

export async function discover() {
  try {
    const kinds = new Map<string, Resource>();
    for (const { metadata, versions } of (await request<Discovery>("/apis")).items) {
      if (!metadata.name.includes(".") || BUILT_IN.test(metadata.name)) continue;
      for (const { version, resources = [] } of versions) {
        for (const { resource: plural, responseKind, scope } of resources) {
          const apiVersion = `${metadata.name}/${version}`;
          const kind = { apiVersion, kind: responseKind.kind, plural, namespaced: scope === "Namespaced" };
          if (!kinds.has(definitionName(kind))) kinds.set(definitionName(kind), kind);
        }
      }
    }
    customKinds.set({ items: [...kinds.values()], state: "live" });
  } catch (error) {
    customKinds.set({ ...customKinds.value, state: "failed", message: messageOf(error) });
  }
}
