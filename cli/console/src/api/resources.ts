// The built-in resources that have pages of their own, and the paths of any resource.

import type * as api from "./types";

export interface Resource<T extends api.ApiObject = api.ApiObject> {
  apiVersion: string;
  kind: string;
  plural: string;
  namespaced: boolean;
  /** What the API supports. The default is everything. */
  verbs?: string[];
  /** It has no status subresource, so an update replaces the status too. */
  hasInlineStatus?: boolean;
  /** Never set: it carries the type. */
  sample?: T;
}

function resource<T extends api.ApiObject>(apiVersion: string, kind: string, namespaced = true): Resource<T> {
  return { apiVersion, kind, namespaced, plural: kind.toLowerCase() + (kind.endsWith("s") ? "es" : "s") };
}

export const NAMESPACES = resource("v1", "Namespace", false);
export const NODES = resource<api.Node>("v1", "Node", false);
export const PODS = resource<api.Pod>("v1", "Pod");
export const EVENTS = resource<api.Event>("v1", "Event");
export const SERVICES = resource<api.Service>("v1", "Service");
export const CONFIG_MAPS = resource<api.ConfigMap>("v1", "ConfigMap");
export const SECRETS = resource<api.Secret>("v1", "Secret");
export const CLAIMS = resource<api.Claim>("v1", "PersistentVolumeClaim");
export const VOLUMES = resource<api.Volume>("v1", "PersistentVolume", false);
export const DEPLOYMENTS = resource<api.Workload>("apps/v1", "Deployment");
export const STATEFUL_SETS = resource<api.Workload>("apps/v1", "StatefulSet");
export const DAEMON_SETS = resource<api.Workload>("apps/v1", "DaemonSet");
export const REPLICA_SETS = resource<api.Workload>("apps/v1", "ReplicaSet");
export const CONTROLLER_REVISIONS = resource<api.ControllerRevision>("apps/v1", "ControllerRevision");
export const AUTOSCALERS = resource<api.Autoscaler>("autoscaling/v2", "HorizontalPodAutoscaler");
export const JOBS = resource<api.Workload>("batch/v1", "Job");
export const CRON_JOBS = resource<api.Workload>("batch/v1", "CronJob");
export const ENDPOINT_SLICES = resource<api.EndpointSlice>("discovery.k8s.io/v1", "EndpointSlice");
export const INGRESSES = resource<api.Ingress>("networking.k8s.io/v1", "Ingress");
export const CERTIFICATES = resource<api.Certificate>("cert-manager.io/v1", "Certificate");
export const DEFINITIONS = resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", false);
export const NETWORKS = resource<api.Network>("skein.dev/v1", "Network", false);
export const ADDRESS_POOLS = resource<api.AddressPool>("skein.dev/v1", "AddressPool", false);
export const IMAGES = resource<api.Image>("skein.dev/v1", "Image", false);
/** Only for permissions: backups have their own routes. */
export const BACKUPS = resource("skein.dev/v1", "Backup", false);

export const WORKLOADS = [DEPLOYMENTS, STATEFUL_SETS, DAEMON_SETS, REPLICA_SETS, JOBS, CRON_JOBS];

/** The label whose value names an object's stack. */
export const STACK = "skein.dev/stack";

export function groupOf({ apiVersion }: { apiVersion: string }) {
  return apiVersion.split("/").at(-2) ?? "";
}

export const GATEWAY_GROUP = "gateway.networking.k8s.io";

export const isRoute = (resource: Resource): resource is Resource<api.GatewayRoute> =>
  groupOf(resource) === GATEWAY_GROUP && ["HTTPRoute", "GRPCRoute"].includes(resource.kind);

export const supports = ({ verbs }: Resource, verb: string) => verbs?.includes(verb) ?? true;

/** The printed value in one column, of an object that was read as a table. */
export const cellOf = ({ cells }: api.ApiObject, name: string) =>
  String(cells?.find(({ column }) => column.name === name)?.value ?? "");

export interface KindReference {
  apiVersion?: string;
  /** Instead of `apiVersion`. */
  group?: string;
  kind?: string;
}

/** A custom kind may be named like a built-in one. A reference without a group matches by name. */
export function refersTo({ apiVersion, group, kind }: KindReference, resource: { apiVersion: string; kind: string }) {
  const wanted = apiVersion ? groupOf({ apiVersion }) : group;
  return kind === resource.kind && (wanted === undefined || wanted === groupOf(resource));
}

export function collectionPath(resource: Resource, namespace = "") {
  const scope = resource.namespaced && namespace ? `/namespaces/${encodeURIComponent(namespace)}` : "";
  return `/${groupOf(resource) ? "apis" : "api"}/${resource.apiVersion}${scope}/${resource.plural}`;
}

export function objectPath(resource: Resource, { metadata }: api.ApiObject) {
  return `${collectionPath(resource, metadata.namespace)}/${encodeURIComponent(metadata.name)}`;
}

export const escapeField = (value: string) => value.replace(/[\\,=]/g, "\\$&");

/** The filter of a collection that has only this object. */
export function named({ namespace, name }: { namespace: string; name: string }) {
  return { namespace, fieldSelector: `metadata.name=${escapeField(name)}` };
}

export function labelSelector({ matchLabels = {}, matchExpressions = [] }: api.Selector) {
  const expressions = matchExpressions.map(({ key, operator, values = [] }) => {
    if (operator === "Exists") return key;
    return operator === "DoesNotExist" ? `!${key}` : `${key} ${operator.toLowerCase()} (${values.join(",")})`;
  });
  return [...Object.entries(matchLabels).map((pair) => pair.join("=")), ...expressions].join(",");
}

export function selects({ matchLabels = {}, matchExpressions = [] }: api.Selector, labels: api.Labels = {}) {
  const satisfies = ({ key, operator, values = [] }: (typeof matchExpressions)[number]) => {
    const value = Object.hasOwn(labels, key) ? labels[key] : undefined;
    if (operator === "Exists" || operator === "DoesNotExist") return (value !== undefined) === (operator === "Exists");
    return (value !== undefined && values.includes(value)) === (operator === "In");
  };
  return (
    Object.entries(matchLabels).every(([key, value]) => labels[key] === value) && matchExpressions.every(satisfies)
  );
}
