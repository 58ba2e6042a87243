// Line icons on a 16 by 16 grid.

const circle = (x: number, y: number, r: number) =>
  `M${x - r} ${y}a${r} ${r} 0 1 0 ${2 * r} 0a${r} ${r} 0 1 0 ${-2 * r} 0`;

const PATHS = {
  map: "M2 2h5v5H2zM9 2h5v5H9zM2 9h5v5H2zM9 9h5v5H9z",
  server: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h.5M4.5 11.25h.5",
  layers: "M8 2l6 3-6 3-6-3zM2 8l6 3 6-3M2 11l6 3 6-3",
  cube: "M8 1.5l5.5 3v7l-5.5 3-5.5-3v-7zM2.5 4.5L8 7.5l5.5-3M8 7.5v7",
  branch: `${circle(3.5, 8, 2)}${circle(12.5, 3.5, 2)}${circle(12.5, 12.5, 2)}M5.3 7.1l5.4-2.7M5.3 8.9l5.4 2.7`,
  enter: "M9 2h5v12H9M2 8h8M7 5l3 3-3 3",
  globe: `${circle(8, 8, 6)}M2 8h12M8 2c-3.5 3.5-3.5 8.5 0 12M8 2c3.5 3.5 3.5 8.5 0 12`,
  archive: "M1.5 2.5h13v3h-13zM2.5 5.5v8h11v-8M6.5 8.5h3",
  disk: "M2.5 4a5.5 2 0 1 0 11 0a5.5 2 0 1 0-11 0v8a5.5 2 0 0 0 11 0V4M2.5 8a5.5 2 0 0 0 11 0",
  puzzle: "M2 5h3.25a1.9 1.9 0 1 1 2.5 0H11v3.25a1.9 1.9 0 1 1 0 2.5V14H2z",
  pulse: "M1.5 8h3l2-5.5 3 11 2-5.5h3",
  clock: `${circle(8, 8, 6.25)}M8 4.5V8l2.5 1.5`,
  shield: "M8 1.5l5.5 2V8c0 3-2.3 5.3-5.5 6.5C4.8 13.3 2.5 11 2.5 8V3.5zM5.75 8l1.6 1.6 3-3.2",
  alert: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.1",
  stack: "M5.5 2h5v5h-5zM2 9h5v5H2zM9 9h5v5H9z",
  sliders: "M2 4h12M2 8h12M2 12h12M5 2.5v3M11 6.5v3M7 10.5v3",
  restore: "M2.5 8a5.5 5.5 0 1 0 1.7-4L2.5 5.7M2.5 2.5v3.2h3.2",
  key: `${circle(5, 11, 3)}M7.2 8.8L13.5 2.5M11 5l2 2`,
  lock: "M3.5 7h9v7h-9zM5.5 7V4.5a2.5 2.5 0 0 1 5 0V7",
  bell: "M2.5 12h11L12 10V6.5a4 4 0 0 0-8 0V10zM6.75 14h2.5",
  list: "M5.5 4H14M5.5 8H14M5.5 12H14M2 4h.5M2 8h.5M2 12h.5",
  search: `${circle(7, 7, 4.5)}M10.3 10.3L14 14`,
  plus: "M8 3v10M3 8h10",
  user: `${circle(8, 5, 2.75)}M2.5 14a5.5 4 0 0 1 11 0`,
  moon: "M13.5 9.5A6 6 0 1 1 6.5 2.5a5 5 0 0 0 7 7z",
  sun: `${circle(8, 8, 2.75)}M8 1v1.5M8 13.5V15M1 8h1.5M13.5 8H15M3 3l1 1M12 12l1 1M3 13l1-1M12 4l1-1`,
  star: "M8 2l1.8 3.9 4.2.5-3.1 2.9.8 4.2L8 11.4l-3.7 2.1.8-4.2L2 6.4l4.2-.5z",
  check: `${circle(8, 8, 6.25)}M5.25 8.25l2 2 3.5-4`,
  info: `${circle(8, 8, 6.25)}M8 7.5V11M8 5v.1`,
};

export type IconName = keyof typeof PATHS;

export function Icon({ name }: { name: IconName }) {
  return (
    <svg class="icon" viewBox="0 0 16 16" aria-hidden="true">
      <path d={PATHS[name]} />
    </svg>
  );
}
