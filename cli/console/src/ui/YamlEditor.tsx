// An editor that highlights YAML. Tab is not bound, so it moves the focus as in any other field.

import { defaultKeymap, history, historyKeymap, isolateHistory } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { searchKeymap } from "@codemirror/search";
import { Annotation, Compartment, EditorState } from "@codemirror/state";
import { EditorView, keymap, lineNumbers, placeholder, type ViewUpdate } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useLayoutEffect, useRef } from "preact/hooks";

// The page's style sheets do not reach into the shadow root, but their variables do.
const COLORS = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: [tags.labelName, tags.typeName, tags.keyword], color: "var(--warn)" },
  { tag: [tags.punctuation, tags.meta], color: "var(--muted)" },
  { tag: tags.comment, color: "var(--muted)", fontStyle: "italic" },
]);

const THEME = EditorView.theme({
  "&": { height: "100%" },
  "&.cm-focused": { outline: "none" },
  "&.cm-focused::after": {
    content: '""',
    position: "absolute",
    inset: 0,
    zIndex: 400,
    border: "2px solid var(--accent)",
    pointerEvents: "none",
  },
  ".cm-scroller": { font: "0.8125rem/1.55 var(--mono)" },
  ".cm-content": { padding: "0.75rem 0", caretColor: "var(--text)" },
  ".cm-placeholder": { color: "var(--muted)" },
  ".cm-gutters": { border: 0, background: "var(--surface)", color: "var(--muted)" },
  ".cm-lineNumbers .cm-gutterElement": { minWidth: "2.5rem", padding: "0 0.5rem" },
  ".cm-panels": { borderColor: "var(--line)", background: "var(--raised)", color: "inherit" },
  ".cm-panels [name=close]": { color: "inherit" },
  // It would select all matches, but there is only one selection.
  ".cm-panels [name=select]": { display: "none" },
  ".cm-textfield, .cm-button, .cm-button:active": {
    border: "1px solid var(--control)",
    borderRadius: "6px",
    background: "var(--surface)",
    color: "inherit",
    fontSize: "0.8125rem",
  },
  ".cm-searchMatch": { background: "color-mix(in srgb, var(--warn-fill) 20%, transparent)" },
  ".cm-searchMatch-selected": { outline: "1px solid var(--warn)" },
});

/** Chromium would keep the replaced text's color in a style attribute, which the content security policy forbids. */
function typeOverSelection({ inputType, data }: InputEvent, view: EditorView) {
  const { state } = view;
  if (inputType !== "insertText" || !data || state.readOnly || state.selection.main.empty) return false;

  view.dispatch(state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true });
  return true;
}

const EXTENSIONS = [
  yaml(),
  syntaxHighlighting(COLORS),
  THEME,
  lineNumbers(),
  history(),
  EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
  // The browser's own search would miss the lines that are not rendered.
  keymap.of([...defaultKeymap, ...historyKeymap, ...searchKeymap]),
];

const access = new Compartment();
/** Marks a change that the user did not type. */
const fromProps = Annotation.define<true>();

interface Props {
  /** The accessible name. It and the placeholder are read only once. */
  label: string;
  placeholder: string;
  value: string;
  readOnly: boolean;
  onInput: (text: string) => void;
  /** Receives the cursor's line, because errors name lines. */
  onLine: (line: number) => void;
}

function createView(host: HTMLElement, props: Props, onUpdate: (update: ViewUpdate) => void) {
  // In a shadow root, CodeMirror uses constructed style sheets. The content security policy forbids its <style> element.
  const root = host.attachShadow({ mode: "open" });
  const extensions = [
    EXTENSIONS,
    access.of([]),
    placeholder(props.placeholder),
    EditorView.contentAttributes.of({ "aria-label": props.label }),
    EditorView.updateListener.of(onUpdate),
  ];
  return new EditorView({ root, parent: root, doc: props.value, extensions });
}

export function YamlEditor(props: Props) {
  const { value, readOnly } = props;
  const host = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(undefined);
  const latest = useRef(props);
  latest.current = props;

  useLayoutEffect(() => {
    if (!host.current) return;

    view.current = createView(host.current, latest.current, ({ state, docChanged, transactions }) => {
      const isTyped = docChanged && !transactions.some((one) => one.annotation(fromProps));
      if (isTyped) latest.current.onInput(state.doc.toString());
      latest.current.onLine(state.doc.lineAt(state.selection.main.head).number);
    });
    return () => view.current?.destroy();
  }, []);

  useLayoutEffect(() => {
    const state = view.current?.state;
    if (!state) return;

    const text = state.toText(value);
    if (text.eq(state.doc)) return;

    const changes = { from: 0, to: state.doc.length, insert: text };
    const annotations = [fromProps.of(true), isolateHistory.of("full")];
    view.current?.dispatch({ changes, annotations, selection: { anchor: 0 }, scrollIntoView: true });
  }, [value]);

  useLayoutEffect(
    () => view.current?.dispatch({ effects: access.reconfigure(EditorState.readOnly.of(readOnly)) }),
    [readOnly],
  );

  return <div ref={host} class="editor" />;
}
