// Certificate objects, and the Secrets that hold certificates.

import { useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import { CERTIFICATES, SECRETS } from "../api/resources";
import type { ApiObject, Certificate } from "../api/types";
import { condition, diagnosed, type Health } from "../model/health";
import { scope } from "../router";
import { useStore } from "../store";
import { Link, Page } from "../ui/basics";
import { findProblem, problemColumn, ProblemsNote } from "../ui/Causes";
import { AGE, byUid, NAME, NAMESPACE, statusColumn, Table } from "../ui/Table";

function stateOf(certificate: Certificate): Health {
  if (Date.parse(certificate.status?.notAfter ?? "") < Date.now()) return { tone: "bad", label: "Expired" };
  if (condition(certificate, "Ready", "True")) return { tone: "good", label: "Ready" };
  return { tone: "warn", label: "Not ready", reason: condition(certificate, "Ready", "False")?.message };
}

const namesOf = ({ spec: { dnsNames, commonName = "" } }: Certificate) => dnsNames?.join(", ") ?? commonName;

export function CertificatesPage() {
  const namespace = useStore(scope);
  const problems = useProblems(namespace);
  const secrets = useCollection(SECRETS, { namespace, fieldSelector: "type=kubernetes.io/tls", asTable: true });
  const health = (one: Certificate) => diagnosed(stateOf(one), findProblem(problems, one));

  return (
    <Page title="Certificates">
      <ProblemsNote problems={problems} />
      <Table<Certificate>
        noun="certificates"
        title="Certificate objects"
        source={useCollection(CERTIFICATES, { namespace })}
        rowKey={byUid}
        hint="An Ingress with an issuer's annotation needs none."
        columns={[
          { ...NAME, share: 2 },
          !namespace && NAMESPACE,
          { ...statusColumn(health), width: 8.5 },
          { title: "Names", share: 2.5, value: namesOf },
          { title: "Issuer", share: 1.4, value: ({ spec }) => spec.issuerRef?.name ?? "" },
          {
            title: "Secret",
            share: 1.4,
            value: ({ spec }) => spec.secretName,
            render: ({ metadata, spec }) => (
              <Link kind="Secret" namespace={metadata.namespace} name={spec.secretName} />
            ),
          },
          { title: "Expires", width: 7, value: ({ status }) => status?.notAfter?.split("T")[0] ?? "–" },
        ]}
      />
      <Table<ApiObject>
        noun="TLS Secrets"
        title="TLS Secrets"
        source={secrets}
        rowKey={byUid}
        columns={[NAME, !namespace && NAMESPACE, problemColumn(problems, secrets.items), AGE]}
      />
    </Page>
  );
}
