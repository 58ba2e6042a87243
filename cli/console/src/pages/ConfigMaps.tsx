// The list of ConfigMaps, and the page of one, on which its values are edited.

import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { useCollection } from "../api/collection";
import { codeOf, messageOf } from "../api/http";
import { cellOf, CONFIG_MAPS, objectPath } from "../api/resources";
import type { ApiObject, ConfigMap, Pod } from "../api/types";
import { bytes, compare } from "../model/format";
import { type Route, scope } from "../router";
import { useStore } from "../store";
import { Action, change, FORBIDDEN, MERGE } from "../ui/Action";
import { Card, Note, Page } from "../ui/basics";
import { useDraft } from "../ui/drafts";
import { AGE, byUid, NAME, NAMESPACE, Table } from "../ui/Table";
import { Detail } from "./Detail";
import { SelectedPods } from "./Pods";

const IMMUTABLE = "This ConfigMap is immutable.";
const MIXED_LINE_ENDS = "This value mixes line endings, which the editor would change. Use the YAML tab.";
const CONFLICT = "The ConfigMap changed just now. Check it, and try again.";
const EDITOR_ROWS = { least: 4, most: 24 };

interface Props {
  map: ConfigMap;
  /** Why it cannot be changed. */
  obstacle: string | false;
}

interface Edit {
  /** The value when the edit began. */
  original: string;
  text: string;
}

export function ConfigMapsPage() {
  const namespace = useStore(scope);
  // As a table, because each may hold a megabyte.
  const source = useCollection(CONFIG_MAPS, { namespace, asTable: true });
  const keys = (map: ApiObject) => Number(cellOf(map, "Data"));
  return (
    <Page title="ConfigMaps">
      <Table<ApiObject>
        noun="ConfigMaps"
        source={source}
        rowKey={byUid}
        hint={
          <>
            Create one with <a href="#/apply">Apply YAML</a>.
          </>
        }
        columns={[NAME, !namespace && NAMESPACE, { title: "Keys", width: 6, value: keys }, AGE]}
      />
    </Page>
  );
}

function uses({ spec }: Pod, name: string) {
  const containers = [...(spec.initContainers ?? []), ...spec.containers];
  const references = [
    ...(spec.volumes ?? [])
      .flatMap((volume) => [volume, ...(volume.projected?.sources ?? [])])
      .map((one) => one.configMap),
    ...containers.flatMap(({ envFrom = [] }) => envFrom.map(({ configMapRef }) => configMapRef)),
    ...containers.flatMap(({ env = [] }) => env.map(({ valueFrom }) => valueFrom?.configMapKeyRef)),
  ];
  return references.some((reference) => reference?.name === name);
}

export function ConfigMapPage(route: Route) {
  const mayPatch = useAllowed("patch", CONFIG_MAPS, { metadata: route });
  const view = (map: ConfigMap) => {
    const props: Props = { map, obstacle: !mayPatch ? FORBIDDEN : Boolean(map.immutable) && IMMUTABLE };
    return {
      actions: <AddKey {...props} />,
      facts: { Immutable: map.immutable && "Yes" },
      overview: <Values {...props} />,
      tabs: { Pods: <SelectedPods namespace={route.namespace} where={(pod) => uses(pod, route.name)} /> },
    };
  };
  return <Detail resource={CONFIG_MAPS} route={route} section="configmaps" title="ConfigMaps" view={view} />;
}

/** Sets or removes one key, unless the ConfigMap is newer than the page. */
async function setKey(map: ConfigMap, key: string, value: string | null, done: string) {
  const body = { metadata: { resourceVersion: map.metadata.resourceVersion }, data: { [key]: value } };
  try {
    await change(objectPath(CONFIG_MAPS, map), { ...MERGE, body }, done);
  } catch (error) {
    throw codeOf(error) === 409 ? new Error(CONFLICT) : error;
  }
}

function AddKey({ map, obstacle }: Props) {
  const run = async (form: FormData) => {
    const key = form.get("key") as string;
    if (Object.hasOwn({ ...map.data, ...map.binaryData }, key)) throw new Error(`The key ${key} exists already.`);
    await setKey(map, key, form.get("value") as string, `Added ${key}.`);
  };
  return (
    <Action label="Add key" title={`Add a key to ${map.metadata.name}`} obstacle={obstacle} run={run}>
      <label class="field">
        Key <input name="key" required />
      </label>
      <label class="field">
        Value <textarea name="value" class="code" rows={6} spellcheck={false} wrap="off" />
      </label>
    </Action>
  );
}

function Values(props: Props) {
  const { data = {}, binaryData = {}, metadata } = props.map;
  const [saved = "[]", save] = useDraft(`configmap/${metadata.namespace}/${metadata.name}`);
  const edits = new Map(JSON.parse(saved) as [string, Edit][]);
  const setEdit = (key: string, edit?: Edit) => {
    if (edit) edits.set(key, edit);
    else edits.delete(key);
    save(edits.size > 0 ? JSON.stringify([...edits]) : undefined);
  };

  // A key that somebody removes during an edit stays, with the edit.
  const values = new Map(Object.entries(data));
  const keys = [...new Set([...values.keys(), ...edits.keys()])].sort(compare);
  return (
    <>
      {keys.map((key) => (
        <Value key={key} {...props} name={key} value={values.get(key)} edit={edits.get(key)} setEdit={setEdit} />
      ))}
      {Object.entries(binaryData).map(([key, encoded]) => (
        <Card key={key} title={key} aside={<span class="count">{bytes(atob(encoded).length)} of binary data</span>} />
      ))}
      {keys.length + Object.keys(binaryData).length === 0 && <Note>This ConfigMap has no keys.</Note>}
    </>
  );
}

interface ValueProps extends Props {
  name: string;
  value?: string;
  edit?: Edit;
  setEdit: (key: string, edit?: Edit) => void;
}

/** A text area turns every line ending into LF. This restores CRLF if the original has it. */
const withLineEnds = (text: string, original: string) =>
  original.includes("\r\n") ? text.replaceAll("\n", "\r\n") : text;

function Value(props: ValueProps) {
  const { map, obstacle, name, value = "", edit, setEdit } = props;
  if (edit) return <Editor {...props} edit={edit} />;

  const text = value.replace(/\r\n?/g, "\n");
  const editObstacle = obstacle || (withLineEnds(text, value) !== value && MIXED_LINE_ENDS);
  const remove = () => setKey(map, name, null, `Removed ${name}.`);
  const actions = (
    <div class="actions">
      <button
        disabled={Boolean(editObstacle)}
        title={editObstacle || undefined}
        onClick={() => setEdit(name, { original: value, text })}
      >
        Edit
      </button>
      <Action label="Remove" title={`Remove ${name}?`} danger obstacle={obstacle} run={remove}>
        <p>Pods that require this key will not start.</p>
      </Action>
    </div>
  );

  return (
    <Card title={name} aside={actions}>
      <pre class="code wrap value" tabIndex={0}>
        {text || <i class="muted">Empty</i>}
      </pre>
    </Card>
  );
}

function Editor({ map, name, value, edit, setEdit }: ValueProps & { edit: Edit }) {
  const [error, setError] = useState("");
  const edited = withLineEnds(edit.text, edit.original);
  const isOvertaken = value !== edit.original && value !== edited;
  const save = () =>
    setKey(map, name, edited, `Saved ${name}.`).then(
      () => setEdit(name),
      (error) => setError(messageOf(error)),
    );
  const actions = (
    <div class="actions">
      <button onClick={() => setEdit(name)}>Cancel</button>
      <button class={isOvertaken ? "primary danger" : "primary"} onClick={() => void save()}>
        {isOvertaken ? "Overwrite" : "Save"}
      </button>
    </div>
  );

  return (
    <Card title={name} aside={actions}>
      {error && <Note tone="bad">{error}</Note>}
      <textarea
        class="code value"
        aria-label={`Value of ${name}`}
        rows={Math.min(EDITOR_ROWS.most, Math.max(EDITOR_ROWS.least, edit.text.split("\n").length + 1))}
        spellcheck={false}
        wrap="off"
        value={edit.text}
        onInput={(event) => setEdit(name, { ...edit, text: event.currentTarget.value })}
      />
      {isOvertaken && (
        <Note tone="warn">{`Since you began editing, this key was ${value === undefined ? "removed." : "changed to:"}`}</Note>
      )}
      {isOvertaken && value !== undefined && <pre class="code wrap value">{value}</pre>}
      <p class="footnote">Mounted files follow by themselves. Environment variables change only when a pod restarts.</p>
    </Card>
  );
}
