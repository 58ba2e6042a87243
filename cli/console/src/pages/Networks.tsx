// Pod networks, and the address pools of LoadBalancer Services.

import { useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import { ADDRESS_POOLS, NETWORKS } from "../api/resources";
import type { AddressPool, Network } from "../api/types";
import { Page } from "../ui/basics";
import { problemColumn } from "../ui/Causes";
import { AGE, byUid, NAME, Table } from "../ui/Table";

export function NetworksPage() {
  const pools = useCollection(ADDRESS_POOLS);
  const problems = useProblems("");
  return (
    <Page title="Networks">
      <Table<Network>
        noun="networks"
        title="Pod networks"
        source={useCollection(NETWORKS)}
        rowKey={byUid}
        columns={[
          NAME,
          { title: "Subnet", essential: true, value: ({ spec }) => spec?.cidr ?? "" },
          { title: "Block per node", width: 10, value: ({ spec }) => `/${spec?.blockSize}` },
          { title: "VXLAN ID", width: 8, value: ({ spec }) => spec?.vni ?? "" },
          AGE,
        ]}
      />
      <Table<AddressPool>
        noun="address pools"
        title="Load balancer address pools"
        source={pools}
        rowKey={byUid}
        hint={
          <>
            Add one with <code>skein address-pool add</code>.
          </>
        }
        columns={[
          NAME,
          problemColumn(problems, pools.items),
          { title: "Addresses", essential: true, value: ({ spec }) => spec.addresses.join(", ") },
          AGE,
        ]}
      />
    </Page>
  );
}
