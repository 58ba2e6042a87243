// The list of nodes, and the page of one.

import { useCollection } from "../api/collection";
import { cluster } from "../api/connection";
import { useProblems } from "../api/diagnosis";
import { useNodeMetrics } from "../api/metrics";
import { NODES } from "../api/resources";
import type { Member, Node } from "../api/types";
import { capitalize, quantity } from "../model/format";
import { nodeState, type NodeSummary, summarizeNodes } from "../model/health";
import type { Route } from "../router";
import { useStore } from "../store";
import { labelChips, Link, Page } from "../ui/basics";
import { ProblemsNote } from "../ui/Causes";
import { DISK, Gauge, gaugeColumns, readingOf } from "../ui/Gauge";
import { Icon } from "../ui/Icon";
import { ageColumn, statusColumn, Table } from "../ui/Table";
import { Usage } from "../ui/Usage";
import { Detail } from "./Detail";
import { DrainProgress, NodeActions } from "./Maintenance";
import { SelectedPods } from "./Pods";

const capacity = (node: Node | undefined, name: string) => quantity(node?.status?.capacity?.[name]);

export function Role({ member }: { member?: Member }) {
  if (!member) return null;
  return (
    <span class={`role ${member.role === "leader" ? "leader" : ""}`}>
      {member.role === "leader" && <Icon name="star" />}
      {capitalize(member.role)}
    </span>
  );
}

export function NodesPage() {
  const nodes = useCollection(NODES);
  const problems = useProblems("");
  const metrics = useNodeMetrics();
  const items = summarizeNodes(nodes.items, problems, useStore(cluster)).filter(({ node }) => node);
  return (
    <Page title="Nodes">
      {nodes.state !== "forbidden" && <ProblemsNote problems={problems} />}
      <Table<NodeSummary>
        noun="nodes"
        source={{ ...nodes, items }}
        rowKey={({ name }) => name}
        columns={[
          {
            title: "Name",
            essential: true,
            value: ({ name, address }) => `${name} ${address}`,
            render: ({ name, address }) => (
              <>
                <Link kind="Node" name={name} /> <small>{address}</small>
              </>
            ),
          },
          { ...statusColumn<NodeSummary>(({ health }) => health), width: 8.5 },
          {
            title: "Role",
            width: 6,
            value: ({ member }) => member?.role ?? "",
            render: ({ member }) => <Role member={member} />,
          },
          ...gaugeColumns<NodeSummary>(({ name, node }, figure) => readingOf(figure, node, metrics.find({ name }))),
          ageColumn("Age", ({ node }) => node?.metadata.creationTimestamp ?? ""),
        ]}
      />
    </Page>
  );
}

export function NodePage(route: Route) {
  const member = useStore(cluster)?.members.find(({ name }) => name === route.name);
  const usage = useNodeMetrics().find({ name: route.name });
  const view = (node: Node) => {
    const { name } = node.metadata;
    const info = node.status?.nodeInfo;
    const taints = node.spec?.taints?.map(
      ({ key, value, effect }) => [`${key}${value ? `=${value}` : ""}:${effect}`, ""] as const,
    );
    return {
      state: nodeState(node, member),
      actions: <NodeActions node={node} />,
      banner: <DrainProgress name={name} />,
      facts: {
        Role: member && <Role member={member} />,
        Address: node.status?.addresses?.[0]?.address,
        "Pod range": node.spec?.podCIDR,
        Disk: usage?.disk !== undefined && <Gauge reading={readingOf(DISK, node, usage)} />,
        System: [info?.osImage, info?.architecture].filter(Boolean).join(", "),
        Kernel: info?.kernelVersion,
        Runtime: info?.containerRuntimeVersion,
        Taints: labelChips(Object.fromEntries(taints ?? [])),
      },
      overview: (
        <>
          <Usage
            paths={[`/skein/v1/nodes/${name}/usage`]}
            recordPath={`/skein/v1/nodes/${name}/recent-usage`}
            cpu={capacity(node, "cpu")}
            memory={capacity(node, "memory")}
          />
          <SelectedPods fieldSelector={`spec.nodeName=${name}`} />
        </>
      ),
    };
  };
  return <Detail resource={NODES} route={route} section="nodes" view={view} />;
}
