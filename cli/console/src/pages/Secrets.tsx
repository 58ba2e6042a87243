// The list of Secrets, and the page of one. They are read as tables, until the user asks for a Secret's values.

import { useState } from "preact/hooks";
import { useCollection } from "../api/collection";
import { useProblems } from "../api/diagnosis";
import { cellOf, named, SECRETS } from "../api/resources";
import type { ApiObject, Secret } from "../api/types";
import { bytes } from "../model/format";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Card, Note, Page } from "../ui/basics";
import { problemColumn } from "../ui/Causes";
import { AGE, byUid, NAME, NAMESPACE, Table } from "../ui/Table";
import { Yaml } from "../ui/Yaml";
import { Detail } from "./Detail";

export function SecretsPage() {
  const namespace = useStore(scope);
  const source = useCollection(SECRETS, { namespace, asTable: true });
  const problems = useProblems(namespace);
  return (
    <Page title="Secrets">
      <Table<ApiObject>
        noun="Secrets"
        source={source}
        rowKey={byUid}
        hint={
          <>
            Create one with <code>skein create secret</code>.
          </>
        }
        columns={[
          NAME,
          !namespace && NAMESPACE,
          problemColumn(problems, source.items),
          { title: "Type", share: 2, value: (secret) => cellOf(secret, "Type") },
          { title: "Keys", width: 6, value: (secret) => Number(cellOf(secret, "Data")) },
          AGE,
        ]}
      />
    </Page>
  );
}

function Value({ name, encoded }: { name: string; encoded: string }) {
  const content = Uint8Array.from(atob(encoded), (character) => character.charCodeAt(0));
  const text = new TextDecoder().decode(content);
  if (/[\0\ufffd]/.test(text)) {
    return <Card title={name} aside={<span class="count">{bytes(content.length)} of binary data</span>} />;
  }

  return (
    <Card title={name}>
      <pre class="code wrap value" tabIndex={0}>
        {text || <i class="muted">Empty</i>}
      </pre>
    </Card>
  );
}

function Values({ secret: { data = {} } }: { secret: Secret }) {
  return (
    <>
      {Object.entries(data).map(([name, encoded]) => (
        <Value key={name} name={name} encoded={encoded ?? ""} />
      ))}
      {Object.keys(data).length === 0 && <Note>This Secret has no keys.</Note>}
    </>
  );
}

function Revealed({ route, asYaml }: { route: Route; asYaml: boolean }) {
  const { items, state, message } = useCollection(SECRETS, named(route));
  const [secret] = items;
  if (!secret) return state === "loading" ? <p class="empty">Loading…</p> : message ? <Note>{message}</Note> : null;
  if (!asYaml) return <Values secret={secret} />;

  return (
    <>
      <Note>The values in data are in Base64. To set one as plain text, add it to a top-level field stringData.</Note>
      <Yaml resource={SECRETS} object={secret} isSensitive />
    </>
  );
}

export function SecretPage(route: Route) {
  const [isRevealed, setRevealed] = useState(false);
  const content = (asYaml: boolean) =>
    isRevealed ? (
      <Revealed route={route} asYaml={asYaml} />
    ) : (
      <Note>The values are hidden. Press Show values to read or edit them.</Note>
    );

  const view = (secret: ApiObject) => ({
    actions: <button onClick={() => setRevealed(!isRevealed)}>{isRevealed ? "Hide values" : "Show values"}</button>,
    facts: { Type: cellOf(secret, "Type"), Keys: cellOf(secret, "Data") },
    overview: content(false),
    yaml: content(true),
  });
  return <Detail resource={SECRETS} route={route} section="secrets" asTable view={view} />;
}
