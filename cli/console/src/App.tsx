// The frame around every page: navigation, namespace, search, connection state and theme.

import type { FunctionComponent } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { userName } from "./api/access";
import { interrupted, useCollection } from "./api/collection";
import { cluster, outage } from "./api/connection";
import { customKinds, discover } from "./api/discovery";
import { BACKUPS, CLAIMS, CONFIG_MAPS, INGRESSES, NAMESPACES, NODES, PODS, SERVICES, WORKLOADS } from "./api/resources";
import { signedOut } from "./api/session";
import { capitalize } from "./model/format";
import { ApplyPage } from "./pages/Apply";
import { BackupPage, BackupsPage } from "./pages/Backups";
import { ConfigMapPage, ConfigMapsPage } from "./pages/ConfigMaps";
import { CustomPage, DefinitionsPage } from "./pages/Kinds";
import { EventsPage } from "./pages/Events";
import { FailoverPage } from "./pages/Failover";
import { HistoryPage } from "./pages/History";
import { ImagesPage } from "./pages/Images";
import { IngressesPage, IngressPage } from "./pages/Ingresses";
import { NetworksPage } from "./pages/Networks";
import { NodePage, NodesPage } from "./pages/Nodes";
import { OverviewPage } from "./pages/Overview";
import { PodPage } from "./pages/Pod";
import { PodsPage } from "./pages/Pods";
import { ProblemsPage } from "./pages/Problems";
import { Search } from "./pages/Search";
import { ServicePage, ServicesPage } from "./pages/Services";
import { StackPage, StacksPage } from "./pages/Stacks";
import { ClaimPage, VolumesPage } from "./pages/Volumes";
import { WorkloadPage } from "./pages/Workload";
import { WorkloadsPage } from "./pages/Workloads";
import { type Route, route, scope } from "./router";
import { useStore } from "./store";
import { Toasts } from "./ui/Action";
import { Note, Page } from "./ui/basics";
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
}

const CUSTOM: Section = { path: "custom", title: "Custom resources", icon: "puzzle", List: DefinitionsPage };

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
  { path: "networks", title: "Networks", icon: "globe", List: NetworksPage },
  { path: "images", title: "Images", icon: "archive", List: ImagesPage },
  { path: "volumes", title: "Volumes", icon: "disk", List: VolumesPage, Detail: ClaimPage, resources: [CLAIMS] },
  { path: "backups", title: "Backups", icon: "restore", List: BackupsPage, Detail: BackupPage, resources: [BACKUPS] },
  CUSTOM,
  { path: "events", title: "Events", icon: "pulse", List: EventsPage },
  { path: "history", title: "History", icon: "clock", List: HistoryPage },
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

function Frame() {
  const current = useStore(route);
  const { page, namespace, name } = current;
  const isCustom = page.includes(".");
  const section = isCustom
    ? CUSTOM
    : SECTIONS.find(({ path, resources }) => (name ? resources?.some(({ plural }) => plural === page) : path === page));
  // Links to owners and to the subjects of events depend on the custom kinds.
  useStore(customKinds);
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
    <div class="frame">
      <button class="skip" onClick={() => main.current?.focus()}>
        Skip to content
      </button>
      <a class="brand" href="#/" aria-label="skein">
        <img src="/icon.svg" alt="" width="26" height="26" />
        <span>skein</span>
      </a>
      <nav class="sections" aria-label="Sections">
        {SECTIONS.map((one) => (
          <a key={one.path} href={`#/${one.path}`} aria-current={one === section ? "page" : undefined}>
            <Icon name={one.icon} />
            {one.title}
          </a>
        ))}
        <a class="licenses" href="/licenses.txt" target="_blank">
          Licenses
        </a>
      </nav>
      <header class="bar">
        <NamespacePicker onPick={() => name && section && location.assign(`#/${isCustom ? page : section.path}`)} />
        <Search pages={PAGES} />
        <Connection />
        <User />
        <ThemeButton />
      </header>
      <Outage />
      <main key={key} ref={main} tabIndex={-1}>
        {!section ? (
          <Page title="Not found">
            <Note>The console has no page at this address.</Note>
          </Page>
        ) : isCustom ? (
          <CustomPage {...current} />
        ) : name && section.Detail ? (
          <section.Detail {...current} />
        ) : (
          <section.List />
        )}
      </main>
      <Toasts />
    </div>
  );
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

function Connection() {
  const node = useStore(cluster)?.node;
  const isLive = [useStore(outage), useStore(interrupted)].every(({ length }) => length === 0);
  return (
    <span class={`connection ${isLive ? "good" : "warn"}`} role="status" aria-label="Connection">
      <i class="dot" />
      {isLive ? "Live" : "Reconnecting…"}
      {isLive && node && <span class="muted wide"> via {node}</span>}
    </span>
  );
}

function Outage() {
  const reason = useStore(outage);
  const status = useStore(cluster);
  const noLeader = status && !status.leader && `Node ${status.node} has no leader, and needs a quorum to elect one.`;
  if (!reason && !noLeader) return null;
  return (
    <p class="outage" role="alert">
      <strong>{reason ? "The connection is lost, and this" : "This"} page may be out of date.</strong>{" "}
      {capitalize(reason)} {noLeader}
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
