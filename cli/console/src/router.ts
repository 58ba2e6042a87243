// The address of the current page: `#/LIST`, or `#/PLURAL/NAMESPACE/NAME/TAB` for an object.
// A custom kind has `PLURAL.GROUP` in both places.

import { customKinds, definitionName } from "./api/discovery";
import {
  CLAIMS,
  CONFIG_MAPS,
  INGRESSES,
  type KindReference,
  NODES,
  PODS,
  refersTo,
  SERVICES,
  WORKLOADS,
} from "./api/resources";
import { Store } from "./store";

/** Stands for the namespace of an object that has none. */
const NO_NAMESPACE = "-";
const WITH_PAGE = [NODES, PODS, SERVICES, INGRESSES, CLAIMS, CONFIG_MAPS, ...WORKLOADS];

export interface Route {
  page: string;
  namespace: string;
  name: string;
  tab: string;
}

function parse(): Route {
  const [, page = "", namespace = "", name = "", tab = ""] = location.hash.split("/");
  return { page, namespace: namespace === NO_NAMESPACE ? "" : namespace, name, tab };
}

export const route = new Store(parse());
/** The selected namespace, or "" for all. */
export const scope = new Store("");

export function startRouter() {
  route.set(parse());
  addEventListener("hashchange", () => (location.hash.startsWith("#login=") ? location.reload() : route.set(parse())));
}

/** The address of an object's page, if its kind has one. The names of these kinds need no escaping. */
export function href(kind: string | KindReference, { namespace, name }: { namespace?: string; name?: string }) {
  const reference = typeof kind === "string" ? { kind } : kind;
  const builtIn = WITH_PAGE.find((one) => refersTo(reference, one));
  const resource = builtIn ?? customKinds.value.items.find((one) => reference.apiVersion && refersTo(reference, one));
  if (!resource) return undefined;
  const page = builtIn?.plural ?? definitionName(resource);
  return `#/${page}/${resource.namespaced ? namespace : NO_NAMESPACE}/${name}`;
}
