// Shows the lines of a unified diff.

const TONES: Record<string, string> = { "+": "good", "-": "bad" };

export function Diff({ lines }: { lines: string[] }) {
  return (
    <pre class="code wrap diff">
      {lines.map((line, index) =>
        line.startsWith("@@") ? (
          <div key={index} class="muted">
            …
          </div>
        ) : (
          <div key={index} class={TONES[line.charAt(0)]}>
            {line || " "}
          </div>
        ),
      )}
    </pre>
  );
}
