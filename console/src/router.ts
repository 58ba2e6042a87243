// The address of the current page: `#/LIST`, or `#/PLURAL/NAMESPACE/NAME/TAB` for an object.

import { CLAIMS, INGRESSES, NODES, PODS, SERVICES, WORKLOADS } from "./api/resources";
import { Store } from "./store";

/** Stands for the namespace of an object that has none. */
const NO_NAMESPACE = "-";
const WITH_PAGE = [NODES, PODS, SERVICES, INGRESSES, CLAIMS, ...WORKLOADS];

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
export function href(kind: string | undefined, { namespace, name }: { namespace?: string; name?: string }) {
  const resource = WITH_PAGE.find((one) => one.kind === kind);
  return resource && `#/${resource.plural}/${resource.namespaced ? namespace : NO_NAMESPACE}/${name}`;
}
