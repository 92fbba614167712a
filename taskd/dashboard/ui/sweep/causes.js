// Finds the failures that have one cause. The rules are those of taskd/util/formats/causes.py.

const COMPARED_MAX = 10;
const TOKEN = /0x[0-9a-f]+|[0-9]+(?:\.[0-9]+)?|[A-Za-z]+|./gsu;
const INCIDENTAL = /0x[0-9a-f]+|[0-9]+(?:[.:,][0-9]+)+|[0-9]{4,}/g;
const PADDING = /(?<![0-9.])0+(?=[0-9])/g;

const marked = (text) => text.replace(PADDING, "").replace(TOKEN, "\0$&\0");
const masked = (text) => text.replace(PADDING, "").replace(INCIDENTAL, "…");

/** What a message may say about one task of a sweep, by placeholder. */
export function ownValues(parameters, index) {
  const values = new Map();
  for (const [key, value] of parameters) {
    const steps = value.split("/");
    const name = steps.pop() || steps.pop() || "";
    const stem = name.slice(0, Math.max(0, name.lastIndexOf("."))) || name;
    const parts = { "": value, ".stem": stem, ".name": name, ".dir": steps.join("/") || ".", ".base": name.split(".")[0] };
    for (const [part, text] of Object.entries(parts)) values.set(`{${key}${part}}`, text);
  }
  return values.set("{#}", String(index));
}

/** The cause for each [message, values]. */
export function causesOf(failures) {
  const own = failures.map(templateOf);
  const votes = new Map();
  for (const texts of [own, failures.map(([message]) => masked(message))])
    for (const [text, same] of Map.groupBy(texts, String)) votes.set(text, Math.max(votes.get(text) ?? 0, same.length));
  const frequent = [...votes.keys()].sort((one, other) => votes.get(other) - votes.get(one)).slice(0, COMPARED_MAX);
  const causes = new Map(); // by template
  const templates = failures.map(([message, values], place) => {
    const fits = (text) => masked(text.replace(/\{[#\w.]+\}/g, (it) => values.get(it) ?? it)) === masked(message);
    const template = frequent.find(fits) ?? own[place];
    causes.set(template, (causes.get(template) ?? message) === message ? message : template);
    return template;
  });
  return templates.map((template) => causes.get(template));
}

function templateOf([message, values]) {
  let text = marked(message);
  for (const [placeholder, value] of [...values].sort((one, other) => other[1].length - one[1].length))
    if (/[^./ ]/.test(value) && message.includes(value)) text = text.replaceAll(marked(value), () => placeholder);
  return masked(text.replaceAll("\0", ""));
}
