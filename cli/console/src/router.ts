// The address of the current page: `#/LIST`, or `#/PLURAL/NAMESPACE/NAME/TAB` for an object.
// A kind without a page of its own has `PLURAL.GROUP` in both places.

import { CLUSTER, isBuiltIn } from "./api/diagnosis";
import { isCustom, qualifiedName, servedKinds } from "./api/discovery";
import {
  CLAIMS,
  CONFIG_MAPS,
  INGRESSES,
  type KindReference,
  NODES,
  PODS,
  refersTo,
  type Resource,
  SECRETS,
  SERVICES,
  WORKLOADS,
} from "./api/resources";
import { Store } from "./store";

/** Stands for the namespace of an object that has none. */
const NO_NAMESPACE = "-";
const WITH_PAGE: Resource[] = [NODES, PODS, SERVICES, INGRESSES, CLAIMS, CONFIG_MAPS, SECRETS, ...WORKLOADS];
/** The pages that say more about the problems of the cluster as a whole. */
const CLUSTER_PAGES = new Map([
  ["quorum", "#/nodes"],
  ["failover", "#/failover"],
  ["backups", "#/backups"],
  ["images", "#/images"],
  ["notifications", "#/notifications"],
]);

export interface Route {
  page: string;
  namespace: string;
  name: string;
  tab: string;
}

function decode(name: string) {
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}

function parse(): Route {
  const [, page = "", namespace = "", name = "", tab = ""] = location.hash.split("/");
  return { page, namespace: namespace === NO_NAMESPACE ? "" : namespace, name: decode(name), tab };
}

export const route = new Store(parse());
/** The selected namespace, or "" for all. */
export const scope = new Store("");

export function startRouter() {
  route.set(parse());
  addEventListener("hashchange", () => (location.hash.startsWith("#login=") ? location.reload() : route.set(parse())));
}

/** A reference without a group means the built-in kind with that name, or else the only other one. */
export function resolve(reference: KindReference): Resource | undefined {
  const withPage = WITH_PAGE.find((one) => refersTo(reference, one));
  if (withPage) return withPage;

  const served = servedKinds.value.items.filter((one) => refersTo(reference, one));
  return served.length > 1 ? served.find((one) => !isCustom(one)) : served[0];
}

/** The address of an object's page, if its kind is known. */
export function href(kind: string | KindReference, { namespace, name = "" }: { namespace?: string; name?: string }) {
  const reference = typeof kind === "string" ? { kind } : kind;
  if (isBuiltIn(reference, CLUSTER)) return CLUSTER_PAGES.get(name);

  const resource = resolve(reference);
  if (!resource || (resource.namespaced && !namespace)) return undefined;

  const page = WITH_PAGE.includes(resource) ? resource.plural : qualifiedName(resource);
  return `#/${page}/${resource.namespaced ? namespace : NO_NAMESPACE}/${encodeURIComponent(name)}`;
}

export const stackHref = (namespace: string, name: string) => `#/stacks/${namespace}/${name}`;
