// The fields of API objects that the console reads.

export type Labels = Record<string, string>;

/** A value in one of the columns that the API prints for a kind. */
export interface Cell {
  column: { name: string; type: string; priority?: number };
  value: string | number | boolean | null;
  /** When it arrived, in milliseconds. */
  received: number;
}

export interface ApiObject {
  apiVersion: string;
  kind: string;
  /** Only in a collection that is read as a table, whose objects have only metadata. */
  cells?: Cell[];
  metadata: {
    name: string;
    namespace?: string;
    uid: string;
    resourceVersion: string;
    generation?: number;
    creationTimestamp: string;
    deletionTimestamp?: string;
    finalizers?: string[];
    labels?: Labels;
    annotations?: Labels;
    ownerReferences?: { apiVersion: string; kind: string; name: string; uid: string; controller?: boolean }[];
    managedFields?: unknown;
  };
}

export interface Autoscaler extends ApiObject {
  spec: {
    scaleTargetRef: { apiVersion?: string; kind: string; name: string };
    minReplicas?: number;
    maxReplicas: number;
  };
}

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

export interface ConfigMap extends ApiObject {
  data?: Record<string, string>;
  binaryData?: Record<string, string>;
  immutable?: boolean;
}

export interface Secret extends ApiObject {
  /** In Base64. */
  data?: Record<string, string | null>;
}

export interface Certificate extends ApiObject {
  spec: { secretName: string; commonName?: string; dnsNames?: string[]; issuerRef?: { name: string } };
  status?: { notAfter?: string; conditions?: Condition[] };
}

interface Reference {
  name?: string;
}

export interface Container {
  name: string;
  image: string;
  restartPolicy?: string;
  env?: { valueFrom?: { configMapKeyRef?: Reference } }[];
  envFrom?: { configMapRef?: Reference }[];
  ports?: { containerPort: number; hostPort?: number; protocol?: string }[];
  resources?: { requests?: Labels; limits?: Labels };
}

export interface ContainerState {
  running?: { startedAt?: string };
  waiting?: { reason?: string; message?: string };
  terminated?: { reason?: string; message?: string; exitCode: number };
}

export interface ContainerStatus {
  name: string;
  ready: boolean;
  restartCount: number;
  containerID?: string;
  state?: ContainerState;
  lastState?: ContainerState;
}

export interface PodSpec {
  nodeName?: string;
  serviceAccountName?: string;
  containers: Container[];
  initContainers?: Container[];
  volumes?: {
    persistentVolumeClaim?: { claimName: string };
    configMap?: Reference;
    projected?: { sources?: { configMap?: Reference }[] };
  }[];
}

export interface Pod extends ApiObject {
  spec: PodSpec;
  status?: {
    phase?: string;
    reason?: string;
    message?: string;
    podIP?: string;
    conditions?: Condition[];
    containerStatuses?: ContainerStatus[];
    initContainerStatuses?: ContainerStatus[];
  };
}

export interface Template {
  metadata?: { labels?: Labels; annotations?: Labels };
  spec: PodSpec;
}

export interface Selector {
  matchLabels?: Labels;
  matchExpressions?: { key: string; operator: string; values?: string[] }[];
}

/** A Deployment, StatefulSet, DaemonSet, ReplicaSet, Job or CronJob. */
export interface Workload extends ApiObject {
  spec: {
    replicas?: number;
    completions?: number;
    paused?: boolean;
    suspend?: boolean;
    schedule?: string;
    selector?: Selector;
    template?: Template;
    jobTemplate?: { spec: { template: Template } };
    strategy?: { type?: string };
    updateStrategy?: { type?: string };
  };
  status?: {
    replicas?: number;
    readyReplicas?: number;
    updatedReplicas?: number;
    desiredNumberScheduled?: number;
    updatedNumberScheduled?: number;
    numberReady?: number;
    succeeded?: number;
    lastScheduleTime?: string;
    conditions?: Condition[];
  };
}

export interface ControllerRevision extends ApiObject {
  revision: number;
  data?: { spec?: { template?: Template & { $patch?: string } } };
}

export interface Node extends ApiObject {
  spec?: { unschedulable?: boolean; podCIDR?: string; taints?: { key: string; value?: string; effect: string }[] };
  status?: {
    conditions?: Condition[];
    addresses?: { type: string; address: string }[];
    capacity?: Labels;
    nodeInfo?: { kernelVersion?: string; osImage?: string; architecture?: string; containerRuntimeVersion?: string };
  };
}

interface LoadBalancerStatus {
  loadBalancer?: { ingress?: { ip?: string; hostname?: string }[] };
}

export interface Service extends ApiObject {
  spec: {
    type?: string;
    clusterIP?: string;
    externalName?: string;
    externalIPs?: string[];
    selector?: Labels;
    ports?: { port: number; targetPort?: number | string; nodePort?: number; protocol?: string }[];
  };
  status?: LoadBalancerStatus;
}

export interface EndpointSlice extends ApiObject {
  endpoints?: { conditions?: { ready?: boolean } }[] | null;
}

export interface Backend {
  service?: { name: string; port?: { number?: number; name?: string } };
}

export interface Ingress extends ApiObject {
  spec: {
    ingressClassName?: string;
    defaultBackend?: Backend;
    tls?: { hosts?: string[] }[];
    rules?: { host?: string; http?: { paths: { path?: string; backend: Backend }[] } }[];
  };
  status?: LoadBalancerStatus;
}

/** An HTTPRoute or a GRPCRoute. */
export interface GatewayRoute extends ApiObject {
  spec?: {
    hostnames?: string[];
    parentRefs?: { group?: string; kind?: string; namespace?: string; name: string }[];
    rules?: { backendRefs?: { name: string }[] }[];
  };
  status?: { parents?: { conditions?: Condition[] }[] };
}

export interface Network extends ApiObject {
  spec?: { cidr?: string; vni?: number; blockSize?: number };
}

export interface AddressPool extends ApiObject {
  spec: { addresses: string[] };
}

export interface Image extends ApiObject {
  spec: { reference: string; digest: string; size?: number; platforms?: { architecture: string }[] };
  status?: { holders?: string[] };
}

export interface Claim extends ApiObject {
  spec: { volumeName?: string; storageClassName?: string; resources?: { requests?: Labels } };
  status?: { phase?: string; capacity?: Labels };
}

export interface Volume extends ApiObject {
  spec: {
    capacity?: Labels;
    csi?: { driver: string };
    persistentVolumeReclaimPolicy?: string;
    claimRef?: { namespace: string; name: string };
    nodeAffinity?: { required?: { nodeSelectorTerms: Selector[] } };
  };
  status?: { phase?: string };
}

export interface Event extends ApiObject {
  type?: string;
  reason?: string;
  message?: string;
  count?: number;
  lastTimestamp?: string | null;
  eventTime?: string | null;
  involvedObject: { apiVersion?: string; kind?: string; namespace?: string; name?: string };
}

export interface Member {
  name: string;
  address: string;
  state: string;
  role: string;
  diskFull?: boolean;
  networkBlocked?: boolean;
  peersUnreachable?: boolean;
  /** Why the leader has found the node unfit. */
  unfit?: string;
}

/** The response of `/skein/v1/cluster`. */
export interface ClusterStatus {
  node: string;
  leader: string | null;
  voters: string[];
  members: Member[];
  version?: { cluster: number };
  advice?: string | null;
  brake?: boolean;
  keyring?: { note?: string | null };
  backups?: { lastResult?: string | null; overdue?: boolean; notes?: string[] };
  images?: { lost?: string[]; unavailable?: string[]; underReplicated?: string[] } | null;
}
