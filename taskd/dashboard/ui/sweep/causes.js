// Groups failures by cause, with the same rules as taskd/util/formats/causes.py.

const COMPARED_MAX = 10;
const TOKEN = /0x[0-9a-f]+|[0-9]+(?:\.[0-9]+)?|[A-Za-z]+|./gsu;
const INCIDENTAL = /0x[0-9a-f]+|[0-9]+(?:[.:,][0-9]+)+|[0-9]{4,}/g;
const PADDING = /(?<![0-9.])0+(?=[0-9])/g;

const marked = (text) => text.replace(PADDING, "").replace(TOKEN, "\0$&\0");
const masked = (text) => text.replace(PADDING, "").replace(INCIDENTAL, "…");

/** The task-specific values that may appear in a failure message, keyed by placeholder. */
export function placeholderValues(parameters, index) {
  const values = new Map();
  for (const [key, value] of parameters) {
    const segments = value.split("/");
    const name = segments.pop() || segments.pop() || "";
    const stem = name.slice(0, Math.max(0, name.lastIndexOf("."))) || name;
    const parts = { "": value, ".stem": stem, ".name": name, ".dir": segments.join("/") || ".", ".base": name.split(".")[0] };
    for (const [part, text] of Object.entries(parts)) values.set(`{${key}${part}}`, text);
  }
  return values.set("{#}", String(index));
}

/** Return the cause of each [message, placeholder values] pair. */
export function causesOf(failures) {
  const ownTemplates = failures.map(templateOf);
  const votes = new Map();
  for (const texts of [ownTemplates, failures.map(([message]) => masked(message))])
    for (const [text, same] of Map.groupBy(texts, String)) votes.set(text, Math.max(votes.get(text) ?? 0, same.length));
  const frequent = [...votes.keys()].sort((a, b) => votes.get(b) - votes.get(a)).slice(0, COMPARED_MAX);
  const causes = new Map(); // by template
  const templates = failures.map(([message, values], position) => {
    const matches = (text) => masked(text.replace(/\{[#\w.]+\}/g, (it) => values.get(it) ?? it)) === masked(message);
    const template = frequent.find(matches) ?? ownTemplates[position];
    causes.set(template, (causes.get(template) ?? message) === message ? message : template);
    return template;
  });
  return templates.map((template) => causes.get(template));
}

function templateOf([message, values]) {
  let text = marked(message);
  for (const [placeholder, value] of [...values].sort((a, b) => b[1].length - a[1].length))
    if (/[^./ ]/.test(value) && message.includes(value)) text = text.replaceAll(marked(value), () => placeholder);
  return masked(text.replaceAll("\0", ""));
}
