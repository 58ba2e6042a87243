// Small building blocks of the pages.

import type { ComponentChildren } from "preact";
import { useEffect } from "preact/hooks";
import type { KindReference } from "../api/resources";
import type { Labels } from "../api/types";
import { capitalize, duration } from "../model/format";
import type { Health, Tone } from "../model/health";
import { href } from "../router";
import { Store, useStore } from "../store";
import { Icon } from "./Icon";

interface Children {
  children?: ComponentChildren;
}

interface PageProps extends Children {
  title: string;
  /** Above the title. */
  trail?: ComponentChildren;
  health?: Health;
  actions?: ComponentChildren;
}

export function Page({ title, trail, health, actions, children }: PageProps) {
  useEffect(() => void (document.title = `${title} · skein`), [title]);
  return (
    <>
      <div class="heading">
        {trail && <p class="trail">{trail}</p>}
        <h1>{title}</h1>
        {health && <Badge {...health} />}
        {actions && <div class="actions">{actions}</div>}
      </div>
      {children}
    </>
  );
}

export function Card({ title, aside, children }: Children & { title: string; aside?: ComponentChildren }) {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        {aside}
      </header>
      {children}
    </section>
  );
}

/** Removes a terminal's color and cursor codes. */
// eslint-disable-next-line no-control-regex -- they start with ESC
export const withoutEscapes = (text: string) => text.replace(/\x1b\[[0-9;?]*[a-zA-Z]|\r$/g, "");

/** A message, with the commands that it quotes set as code. */
export function Prose({ text }: { text: string }) {
  const parts = text.split(/'((?:skein|systemctl|journalctl) [^'\n]+)'(?=[\s.,;:)]|$)/);
  return (
    <>
      {parts.map((part, index) =>
        index % 2 ? (
          <code key={index} class="chip">
            {part}
          </code>
        ) : (
          part
        ),
      )}
    </>
  );
}

interface TabsProps extends Children {
  /** Of the page, without a tab. */
  address?: string;
  /** A title in lower case. The default is the first tab. */
  current: string;
  tabs: Record<string, ComponentChildren>;
}

/** `children` are shown above the content of every tab. */
export function Tabs({ address, current, tabs, children }: TabsProps) {
  const titles = Object.keys(tabs);
  const shown = titles.find((title) => title.toLowerCase() === current) ?? titles[0] ?? "";
  return (
    <>
      <nav class="tabs" aria-label="Tabs">
        {titles.map((title) => (
          <a key={title} href={`${address}/${title.toLowerCase()}`} aria-current={title === shown ? "page" : undefined}>
            {title}
          </a>
        ))}
      </nav>
      {children}
      {tabs[shown]}
    </>
  );
}

export function Note({ tone = "idle", children }: Children & { tone?: Tone }) {
  return (
    <p class={`note ${tone}`} role={tone === "bad" ? "alert" : undefined}>
      <Icon name={tone === "good" ? "check" : "info"} />
      <span>{typeof children === "string" ? <Prose text={capitalize(children)} /> : children}</span>
    </p>
  );
}

/** Lets a line break at these positions, before it would break anywhere. */
export function breakable(text: string, positions: RegExp) {
  return text.split(positions).flatMap((part, index) => [index > 0 && <wbr key={index} />, part]);
}

export function Badge({ tone, label, reason }: Health) {
  if (!label) return null;
  return (
    <span class={`badge ${tone}`} title={reason}>
      <i class="dot" />
      <span>{breakable(label, /(?<=[a-z])(?=[A-Z])/)}</span>
    </span>
  );
}

export function Meter({ ready, desired, tone }: { ready: number; desired: number; tone: Tone }) {
  return (
    <span class={`meter ${tone}`}>
      <i class="wide">
        <i style={{ width: `${desired ? Math.min(100, (100 * ready) / desired) : 0}%` }} />
      </i>
      {ready}/{desired}
    </span>
  );
}

/** Named values. Empty ones are omitted. */
export function Facts({ facts }: { facts: Record<string, ComponentChildren> }) {
  return (
    <dl class="facts">
      {Object.entries(facts)
        .filter(([, value]) => value || value === 0)
        .map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}

export function labelChips(labels: Labels = {}) {
  const chips = Object.entries(labels).map(([key, value]) => (
    <code key={key} class="chip">
      {value ? `${key}=${value}` : key}
    </code>
  ));
  return chips.length > 0 && chips;
}

/** An object's name, as a link if its kind has a page. */
export function Link({
  apiVersion,
  group,
  kind,
  namespace,
  name,
  children,
}: Children & KindReference & { namespace?: string; name?: string }) {
  const address = name && href({ apiVersion, group, kind }, { namespace, name });
  return address ? <a href={address}>{children ?? name}</a> : <>{children ?? name}</>;
}

const now = new Store(Date.now());
setInterval(() => now.set(Date.now()), 1000);

export function Age({ since, suffix }: { since: string; suffix?: string }) {
  const elapsed = useStore(now) - Date.parse(since);
  return (
    <time dateTime={since} title={since}>
      {duration(elapsed)} {suffix}
    </time>
  );
}
