// The frame around every page: navigation, namespace, search, connection state and theme.

import type { ComponentChildren, FunctionComponent } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { userName } from "./api/access";
import { interrupted, useCollection } from "./api/collection";
import { cluster, outage } from "./api/connection";
import { useProblems } from "./api/diagnosis";
import { discover, isCustom, qualifiedName, servedKinds } from "./api/discovery";
import {
  BACKUPS,
  CERTIFICATES,
  CLAIMS,
  CONFIG_MAPS,
  INGRESSES,
  isRoute,
  NAMESPACES,
  NODES,
  PODS,
  refersTo,
  type Resource,
  SECRETS,
  SERVICES,
  WORKLOADS,
} from "./api/resources";
import { signedOut } from "./api/session";
import { capitalize } from "./model/format";
import { ApplyPage } from "./pages/Apply";
import { BackupPage, BackupsPage } from "./pages/Backups";
import { CertificatesPage } from "./pages/Certificates";
import { ConfigMapPage, ConfigMapsPage } from "./pages/ConfigMaps";
import { DeployPage } from "./pages/Deploy";
import { EventsPage } from "./pages/Events";
import { FailoverPage } from "./pages/Failover";
import { HistoryPage } from "./pages/History";
import { ImagesPage } from "./pages/Images";
import { IngressesPage, IngressPage } from "./pages/Ingresses";
import { ALL_KINDS, CUSTOM_KINDS, DefinitionsPage, KindPage, KindsPage } from "./pages/Kinds";
import { NetworksPage } from "./pages/Networks";
import { NodePage, NodesPage } from "./pages/Nodes";
import { NotificationsPage } from "./pages/Notifications";
import { OverviewPage } from "./pages/Overview";
import { PodPage } from "./pages/Pod";
import { PodsPage } from "./pages/Pods";
import { ProblemsPage } from "./pages/Problems";
import { Search } from "./pages/Search";
import { SecretPage, SecretsPage } from "./pages/Secrets";
import { ServicePage, ServicesPage } from "./pages/Services";
import { StackPage, StacksPage } from "./pages/Stacks";
import { ClaimPage, VolumesPage } from "./pages/Volumes";
import { WorkloadPage } from "./pages/Workload";
import { WorkloadsPage } from "./pages/Workloads";
import { type Route, route, scope } from "./router";
import { useStore } from "./store";
import { Toasts } from "./ui/Action";
import { Icon, type IconName } from "./ui/Icon";
import { theme, useIsDark } from "./ui/theme";

interface Section {
  path: string;
  title: string;
  icon: IconName;
  List: FunctionComponent;
  /** The page of one object, and the resources that it shows. */
  Detail?: FunctionComponent<Route>;
  resources?: { plural: string }[];
  /** The section that leads to it, if it is not in the navigation itself. */
  parent?: string;
}

const SECTIONS: Section[] = [
  { path: "", title: "Overview", icon: "map", List: OverviewPage },
  { path: "problems", title: "Problems", icon: "alert", List: ProblemsPage },
  { path: "nodes", title: "Nodes", icon: "server", List: NodesPage, Detail: NodePage, resources: [NODES] },
  {
    path: "workloads",
    title: "Workloads",
    icon: "layers",
    List: WorkloadsPage,
    Detail: WorkloadPage,
    resources: WORKLOADS,
  },
  {
    path: "stacks",
    title: "Stacks",
    icon: "stack",
    List: StacksPage,
    Detail: StackPage,
    resources: [{ plural: "stacks" }],
  },
  { path: "deploy", title: "Deploy a stack", icon: "stack", List: () => <DeployPage />, parent: "stacks" },
  { path: "pods", title: "Pods", icon: "cube", List: PodsPage, Detail: PodPage, resources: [PODS] },
  {
    path: "services",
    title: "Services",
    icon: "branch",
    List: ServicesPage,
    Detail: ServicePage,
    resources: [SERVICES],
  },
  {
    path: "ingresses",
    title: "Ingresses",
    icon: "enter",
    List: IngressesPage,
    Detail: IngressPage,
    resources: [INGRESSES],
  },
  {
    path: "configmaps",
    title: "ConfigMaps",
    icon: "sliders",
    List: ConfigMapsPage,
    Detail: ConfigMapPage,
    resources: [CONFIG_MAPS],
  },
  { path: "secrets", title: "Secrets", icon: "key", List: SecretsPage, Detail: SecretPage, resources: [SECRETS] },
  { path: "certificates", title: "Certificates", icon: "lock", List: CertificatesPage },
  { path: "networks", title: "Networks", icon: "globe", List: NetworksPage },
  { path: "images", title: "Images", icon: "archive", List: ImagesPage },
  { path: "volumes", title: "Volumes", icon: "disk", List: VolumesPage, Detail: ClaimPage, resources: [CLAIMS] },
  { path: "backups", title: "Backups", icon: "restore", List: BackupsPage, Detail: BackupPage, resources: [BACKUPS] },
  { ...CUSTOM_KINDS, icon: "puzzle", List: DefinitionsPage },
  { ...ALL_KINDS, icon: "list", List: KindsPage },
  { path: "events", title: "Events", icon: "pulse", List: EventsPage },
  { path: "history", title: "History", icon: "clock", List: HistoryPage },
  { path: "notifications", title: "Notifications", icon: "bell", List: NotificationsPage },
  { path: "failover", title: "Failover", icon: "shield", List: FailoverPage },
  { path: "apply", title: "Apply YAML", icon: "plus", List: ApplyPage },
];

const PAGES = SECTIONS.map(({ path, title }) => ({ kind: "Page", name: title, address: `#/${path}` }));

export function App() {
  const isDark = useIsDark();
  useLayoutEffect(() => void (document.documentElement.dataset.theme = isDark ? "dark" : "light"), [isDark]);
  return useStore(signedOut) ? <SignedOut /> : <Frame />;
}

function SignedOut() {
  return (
    <main class="signed-out">
      <img src="/icon.svg" alt="" width="48" height="48" />
      <h1>Sign in with a new link</h1>
      <p>
        A link works only once. Open the last one that <code>skein console</code> printed in your terminal.
      </p>
    </main>
  );
}

/** The path of the section that leads to a kind without a page of its own. */
function sectionOfKind(resource?: Resource) {
  if (!resource) return undefined;
  if (isRoute(resource)) return "ingresses";
  if (refersTo(resource, CERTIFICATES)) return "certificates";
  return isCustom(resource) ? CUSTOM_KINDS.path : ALL_KINDS.path;
}

function Frame() {
  const current = useStore(route);
  const { page, namespace, name } = current;
  const section = SECTIONS.find(({ path, resources }) =>
    name ? resources?.some(({ plural }) => plural === page) : path === page,
  );
  // Links to owners and to the subjects of events depend on the kinds too.
  const kinds = useStore(servedKinds).items;
  const currentPath =
    section?.parent ?? section?.path ?? sectionOfKind(kinds.find((one) => qualifiedName(one) === page));
  useEffect(() => void discover(), []);
  const key = `${page}/${namespace}/${name}`;
  const main = useRef<HTMLElement>(null);
  const shown = useRef(key);
  // As after loading a new document, the keyboard continues from the top of the content.
  useLayoutEffect(() => {
    if (shown.current !== key) main.current?.focus();
    shown.current = key;
  }, [key]);
  return (
    <Shell>
      <button class="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <a class="brand" href="#/" aria-label="skein">
        <img src="/icon.svg" alt="" width="26" height="26" />
        <span>skein</span>
      </a>
      <nav class="sections" aria-label="Sections">
        {SECTIONS.filter(({ parent }) => !parent).map((one) => (
          <a key={one.path} href={`#/${one.path}`} aria-current={one.path === currentPath ? "page" : undefined}>
            <Icon name={one.icon} />
            {one.title}
          </a>
        ))}
        <a class="licenses" href="/licenses.txt" target="_blank">
          Licenses
        </a>
      </nav>
      <header class="bar">
        <NamespacePicker onPick={() => name && location.assign(`#/${section?.path ?? page}`)} />
        <Search pages={PAGES} />
        <Connection />
        <User />
        <ThemeButton />
      </header>
      <Outage />
      <main key={key} ref={main} tabIndex={-1}>
        {!section ? (
          <KindPage {...current} />
        ) : name && section.Detail ? (
          <section.Detail {...current} />
        ) : (
          <section.List />
        )}
      </main>
      <Toasts />
    </Shell>
  );
}

/** Those of the namespace in view, which is the one that the user is most likely allowed to read. */
function usePageProblems() {
  const selected = useStore(scope);
  return useProblems(useStore(route).namespace || selected);
}

/** While the state is stale, the styles show nothing in it as green. */
function Shell({ children }: { children: ComponentChildren }) {
  const { isStale } = usePageProblems();
  return <div class={isStale ? "frame stale" : "frame"}>{children}</div>;
}

function NamespacePicker({ onPick }: { onPick: () => void }) {
  const selected = useStore(scope);
  const { items, state } = useCollection(NAMESPACES);
  const names = new Set([...items.map(({ metadata }) => metadata.name), selected].filter(Boolean));
  const pick = ({ currentTarget }: { currentTarget: { value: string } }) => {
    scope.set(currentTarget.value.trim());
    onPick();
  };
  return (
    <label class="namespace">
      <span>Namespace</span>
      {state === "forbidden" ? (
        <input aria-label="Namespace" placeholder="All namespaces" defaultValue={selected} onChange={pick} />
      ) : (
        <select aria-label="Namespace" value={selected} onChange={pick}>
          <option value="">All namespaces</option>
          {[...names].sort().map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
      )}
    </label>
  );
}

/** A user who may not read the cluster's status learns it from the list of problems. */
function useHasNoQuorum() {
  const status = useStore(cluster);
  return usePageProblems().hasNoQuorum || (status !== undefined && !status.leader);
}

function Connection() {
  const node = useStore(cluster)?.node;
  const isConnected = [useStore(outage), useStore(interrupted)].every(({ length }) => length === 0);
  const hasNoQuorum = useHasNoQuorum();
  return (
    <span class={`connection ${isConnected && !hasNoQuorum ? "good" : "warn"}`} role="status" aria-label="Connection">
      <i class="dot" />
      {!isConnected ? "Reconnecting…" : hasNoQuorum ? "No quorum" : "Live"}
      {isConnected && node && <span class="muted wide"> via {node}</span>}
    </span>
  );
}

function Outage() {
  const reason = useStore(outage);
  const node = useStore(cluster)?.node;
  const hasNoQuorum = useHasNoQuorum();
  if (!reason && !hasNoQuorum) return null;
  return (
    <p class="outage" role="alert">
      <strong>{reason ? "The connection is lost, and this" : "This"} page may be out of date.</strong>{" "}
      {capitalize(reason)}{" "}
      {hasNoQuorum && `${node ? `Node ${node}` : "The node"} has no quorum, and shows its last known state.`}
    </p>
  );
}

function User() {
  const [name, setName] = useState("");
  useEffect(() => void userName().then(setName, () => setName("")), []);
  if (!name) return null;
  return (
    <span class="user wide" title="You are signed in as this user">
      <Icon name="user" />
      {name}
    </span>
  );
}

function ThemeButton() {
  const other = useIsDark() ? "light" : "dark";
  const label = `Switch to the ${other} theme`;
  return (
    <button class="quiet" aria-label={label} title={label} onClick={() => theme.set(other)}>
      <Icon name={other === "dark" ? "moon" : "sun"} />
    </button>
  );
}
