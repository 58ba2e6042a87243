// The list of nodes, and the page of one.

import { useCollection } from "../api/collection";
import { cluster } from "../api/connection";
import { NODES } from "../api/resources";
import type { Member, Node } from "../api/types";
import { bytes, capitalize, cores, quantity } from "../model/format";
import { nodeHealth, type NodeSummary, summarizeNodes } from "../model/health";
import type { Route } from "../router";
import { useStore } from "../store";
import { labelChips, Link, Page } from "../ui/basics";
import { Icon } from "../ui/Icon";
import { ageColumn, type Column, statusColumn, Table } from "../ui/Table";
import { Usage } from "../ui/Usage";
import { Detail } from "./Detail";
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

function capacityColumn(title: string, name: string, format: (value: number) => string): Column<NodeSummary> {
  return {
    title,
    width: 7,
    value: ({ node }) => format(capacity(node, name)),
    order: ({ node }) => capacity(node, name),
  };
}

export function NodesPage() {
  const nodes = useCollection(NODES);
  const items = summarizeNodes(nodes.items, useStore(cluster)).filter(({ node }) => node);
  return (
    <Page title="Nodes">
      <Table<NodeSummary>
        noun="nodes"
        source={{ ...nodes, items }}
        rowKey={({ name }) => name}
        columns={[
          {
            title: "Name",
            essential: true,
            value: ({ name }) => name,
            render: ({ name }) => <Link kind="Node" name={name} />,
          },
          statusColumn(({ health }) => health),
          {
            title: "Role",
            width: 7.5,
            value: ({ member }) => member?.role ?? "",
            render: ({ member }) => <Role member={member} />,
          },
          { title: "Address", value: ({ address }) => address },
          { title: "Pod range", value: ({ node }) => node?.spec?.podCIDR ?? "" },
          capacityColumn("CPU", "cpu", cores),
          capacityColumn("Memory", "memory", bytes),
          ageColumn("Age", ({ node }) => node?.metadata.creationTimestamp ?? ""),
        ]}
      />
    </Page>
  );
}

export function NodePage(route: Route) {
  const member = useStore(cluster)?.members.find(({ name }) => name === route.name);
  const view = (node: Node) => {
    const { name } = node.metadata;
    const info = node.status?.nodeInfo;
    const taints = node.spec?.taints?.map(
      ({ key, value, effect }) => [`${key}${value ? `=${value}` : ""}:${effect}`, ""] as const,
    );
    return {
      health: nodeHealth(node, member),
      facts: {
        Role: member && <Role member={member} />,
        Address: node.status?.addresses?.[0]?.address,
        "Pod range": node.spec?.podCIDR,
        System: [info?.osImage, info?.architecture].filter(Boolean).join(", "),
        Kernel: info?.kernelVersion,
        Runtime: info?.containerRuntimeVersion,
        Taints: labelChips(Object.fromEntries(taints ?? [])),
      },
      overview: (
        <>
          <Usage
            paths={[`/skein/v1/nodes/${name}/usage`]}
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
