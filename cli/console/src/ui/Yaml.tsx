// Shows an object as YAML, and lets the user edit it.

import { useState } from "preact/hooks";
import { stringify } from "yaml";
import { useAllowed } from "../api/access";
import { codeOf, messageOf } from "../api/http";
import { objectPath, type Resource, supports } from "../api/resources";
import type { ApiObject } from "../api/types";
import { change, FORBIDDEN, toast } from "./Action";
import { Note } from "./basics";
import { useDraft } from "./drafts";

const CONFLICT = "The object has changed since you began editing. Copy your changes, cancel, and edit it again.";

/** Version 1.1 quotes strings such as `no`, which the API would read as a boolean. */
export const toYaml = (object: object) =>
  stringify(object, { version: "1.1", lineWidth: 0, indentSeq: false, aliasDuplicateObjects: false });

function highlight(line: string, index: number) {
  const [, indent, key, rest] = /^(\s*(?:- )*)([\w./-]+:)( .*|)$/.exec(line) ?? [];
  return <div key={index}>{key ? [indent, <b key="key">{key}</b>, rest] : line || " "}</div>;
}

interface Props {
  resource: Resource;
  object: ApiObject;
  /** Keeps the draft out of the browser's storage. */
  isSensitive?: boolean;
}

export function Yaml({ resource, object, isSensitive }: Props) {
  const [draft, setDraft] = useDraft(object.metadata.uid, isSensitive);
  const [error, setError] = useState("");
  const mayEdit = useAllowed("update", resource, object);
  const text = toYaml(object);
  const edit = (text?: string) => {
    setDraft(text);
    setError("");
  };
  const copy = () =>
    navigator.clipboard.writeText(text).then(
      () => toast("good", "Copied."),
      (error) => toast("bad", messageOf(error)),
    );
  const save = () => {
    const options = { method: "PUT", type: "application/yaml", body: draft };
    change(`${objectPath(resource, object)}?fieldValidation=Strict`, options, `Saved ${object.metadata.name}.`).then(
      () => edit(),
      (error) => setError(codeOf(error) === 409 ? CONFLICT : messageOf(error)),
    );
  };
  return (
    <section class="card fill" aria-label="YAML">
      <header>
        <span class="muted">{draft === undefined ? "Updates live" : "Editing"}</span>
        <div class="actions">
          {draft === undefined ? (
            <>
              <button onClick={() => void copy()}>Copy</button>
              {supports(resource, "update") && (
                <button
                  disabled={!mayEdit}
                  title={mayEdit ? undefined : FORBIDDEN}
                  onClick={() => edit(resource.hasInlineStatus ? text : toYaml({ ...object, status: undefined }))}
                >
                  Edit
                </button>
              )}
            </>
          ) : (
            <>
              <button onClick={() => edit()}>Cancel</button>
              <button class="primary" onClick={save}>
                Save
              </button>
            </>
          )}
        </div>
      </header>
      {error && <Note tone="bad">{error}</Note>}
      {draft === undefined ? (
        <pre class="code" tabIndex={0}>
          {text.trimEnd().split("\n").map(highlight)}
        </pre>
      ) : (
        <textarea
          class="code"
          aria-label="Manifest"
          spellcheck={false}
          wrap="off"
          value={draft}
          onInput={(event) => setDraft(event.currentTarget.value)}
        />
      )}
    </section>
  );
}
