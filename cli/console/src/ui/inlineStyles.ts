// xterm.js writes <style> elements and style attributes, which the content security policy forbids. This passes
// both through the CSS object model instead, which only scripts can reach.

function styleSheetElement() {
  const sheet = new CSSStyleSheet();
  const element = document.createElement("template");
  document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
  Object.defineProperty(element, "textContent", { set: (text: string) => sheet.replaceSync(text) });
  return element;
}

/** Runs `open`, in which xterm.js creates its style sheets. Returns the function that removes them. */
export function withStyleSheets(open: () => void) {
  const before = [...document.adoptedStyleSheets];
  const create = document.createElement.bind(document);
  const value = (tag: string) => (tag === "style" ? styleSheetElement() : create(tag));
  Object.defineProperty(document, "createElement", { value, configurable: true });
  try {
    open();
  } finally {
    Reflect.deleteProperty(document, "createElement");
  }
  const added = document.adoptedStyleSheets.filter((sheet) => !before.includes(sheet));
  return () =>
    void (document.adoptedStyleSheets = document.adoptedStyleSheets.filter((sheet) => !added.includes(sheet)));
}

// For cells with 24-bit colors.
HTMLSpanElement.prototype.setAttribute = function (this: HTMLSpanElement, name, value) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
};
