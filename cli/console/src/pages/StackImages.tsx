// A stack's outdated images, and its last protected update. Only the button causes requests to registries.

import { useState } from "preact/hooks";
import { useAllowed } from "../api/access";
import { messageOf, request } from "../api/http";
import { useReport } from "../api/report";
import { DEPLOYMENTS } from "../api/resources";
import { FORBIDDEN, toast } from "../ui/Action";
import { Age, Card, Facts, Note } from "../ui/basics";
import { Table } from "../ui/Table";

const POLL_MS = 2000;
const CHECK_TIMEOUT_MS = 120_000;

interface NewerImage {
  image: string;
  services: string[];
  running: string;
  newest: string;
  isRejected: boolean;
}

interface ImageCheck {
  newer: NewerImage[];
  errors: string[];
  skipped: string[];
}

interface Update {
  id: string;
  phase: string;
  startedAt: string;
  waitingFor: string | null;
  failure: string | null;
  backup: string | null;
}

/** See crates/api/src/skein_v1/stack_updates.rs. */
interface Status {
  update: Update | null;
  policy: { window: string | null } | null;
  check: ImageCheck;
}

const shortId = (digest: string) => digest.replace("sha256:", "").slice(0, 12);

function describePolicy({ policy }: Status) {
  if (!policy) return "Off";
  return policy.window ? `Installed on ${policy.window}` : "Announced, but not installed";
}

function NewerImages({ check, stack }: { check: ImageCheck; stack: string }) {
  return (
    <>
      {check.errors.map((error) => (
        <Note key={error} tone="bad">
          {error}
        </Note>
      ))}
      <Table<NewerImage>
        noun="newer images"
        title="Newer images"
        source={{ state: "live", items: check.newer }}
        rowKey={({ image }) => image}
        columns={[
          { title: "Image", essential: true, share: 2, value: ({ image }) => image },
          { title: "Services", value: ({ services }) => services.join(", ") },
          { title: "Running", value: ({ running }) => shortId(running) },
          { title: "Newest", essential: true, value: ({ newest }) => shortId(newest) },
          { title: "Note", value: ({ isRejected }) => (isRejected ? "Failed or undone before" : "") },
        ]}
      />
      {check.newer.length > 0 && <Note>{`To install them, run 'skein stack update ${stack}'.`}</Note>}
      {check.skipped.map((reason) => (
        <Note key={reason}>{`Not checked: ${reason}.`}</Note>
      ))}
    </>
  );
}

export function StackImages({ namespace, name }: { namespace: string; name: string }) {
  const { value: status, message } = useReport<Status>(`/skein/v1/stack-updates/${namespace}/${name}`, POLL_MS);
  const mayCheck = useAllowed("patch", DEPLOYMENTS, { metadata: { namespace } });
  const [requested, setRequested] = useState<{ subject: string; check: ImageCheck }>();
  const [isBusy, setBusy] = useState(false);
  if (!status) return message ? <Note tone="bad">{message}</Note> : null;

  // An update outdates the answer.
  const { update } = status;
  const subject = `${namespace}/${name} ${update?.id} ${update?.phase}`;
  const check = requested?.subject === subject ? requested.check : status.policy && status.check;

  const askRegistries = () => {
    const options = { method: "POST", body: {}, timeoutMs: CHECK_TIMEOUT_MS };
    setBusy(true);
    request<ImageCheck>(`/skein/v1/stack-checks/${namespace}/${name}`, options)
      .then((check) => setRequested({ subject, check }))
      .catch((error) => toast("bad", messageOf(error)))
      .finally(() => setBusy(false));
  };

  const button = (
    <button disabled={!mayCheck || isBusy} title={mayCheck ? undefined : FORBIDDEN} onClick={askRegistries}>
      Check now
    </button>
  );
  const facts = {
    "Newer images": describePolicy(status),
    "Last update": update && <Age since={update.startedAt} suffix="ago" />,
    State: update?.phase.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`),
    "Waits for": update?.waitingFor,
    Failure: update?.failure,
    Backup: update?.backup,
  };

  return (
    <>
      <Card title="Updates" aside={button}>
        <Facts facts={facts} />
      </Card>
      {check && <NewerImages check={check} stack={namespace === "default" ? name : `${name} -n ${namespace}`} />}
    </>
  );
}
