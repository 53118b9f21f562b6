// Builds elements and formats values.
"use strict";

const at = id => document.getElementById(id);

// Strings become text nodes, never HTML: names of initiators come from the network.
function make(tag, classes, ...children) {
  const node = document.createElement(tag);
  if (classes) node.className = classes;
  node.append(...children.filter(Boolean));
  return node;
}

function groupBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) groups.get(keyOf(item))?.push(item) ?? groups.set(keyOf(item), [item]);
  return groups;
}

function withData(node, data) {
  Object.assign(node.dataset, data);
  return node;
}

// `key` keeps an opened element from being reused for another subject.
function disclosure(key, summary, lines) {
  const detail = make("div", "soft mono", ...lines.filter(Boolean).map(line => make("div", "", line)));
  return withData(make("details", "", make("summary", "", ...summary), detail), { key });
}

// Replaces the children of `parent` in place, so that focus, selections and opened details survive a refresh.
function fill(parent, children) {
  const wanted = children.filter(Boolean);
  // These go first, because moving the others up past them would take the focus away.
  const keys = new Set(wanted.map(fresh => fresh.dataset?.key));
  for (const old of [...parent.children]) {
    if (old.dataset.key && !keys.has(old.dataset.key)) old.remove();
  }
  const keyed = new Map([...parent.children].map(old => [old.dataset.key, old]));
  wanted.forEach((fresh, n) => {
    const here = parent.childNodes[n] ?? null;
    const old = fresh.dataset?.key ? keyed.get(fresh.dataset.key) : here?.dataset?.key ? null : here;
    if (!old || old !== here) parent.insertBefore(old ?? fresh, here);
    if (old) update(old, fresh);
  });
  for (const extra of [...parent.childNodes].slice(wanted.length)) extra.remove();
}

function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const isSame = old.nodeName === fresh.nodeName && old.dataset;
  if (!isSame) return old.replaceWith(fresh);
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    // The content security policy forbids setting `style` as an attribute.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  fill(old, [...fresh.childNodes]);
}

// `decimals` gives the number of decimal places for a value and the index of its unit.
function scaled(value, decimals) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
  return `${Number(value.toFixed(decimals(value, unit)))} ${units[unit]}`;
}

const bytes = value => scaled(value, (value, unit) => value >= 100 || unit === 0 ? 0 : 1);
// The size of a disk, in which a growth by one MiB shows.
const size = value => scaled(value, (_, unit) => Math.max(3, 3 * (unit - 2)));

function seconds(value) {
  if (value >= 1) return `${value.toFixed(2)} s`;
  return value >= 1e-3 ? `${(value * 1e3).toFixed(1)} ms` : `${(value * 1e6).toFixed(0)} µs`;
}

const day = time => new Date(time).toLocaleDateString([], { month: "short", day: "numeric" });

function clock(time) {
  const date = new Date(time);
  const text = date.toLocaleTimeString([], { hourCycle: "h23" });
  return date.toDateString() === new Date().toDateString() ? text : `${day(date)} ${text}`;
}

const sentence = text => text.replace(/^[a-z]+\b(?![./:-])/, word => word[0].toUpperCase() + word.slice(1)).replace(/\.?$/, ".");
const count = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;
const briefly = names => names.length > 5 ? `${names.slice(0, 4).join(", ")} and ${names.length - 4} more` : names.join(", ");
const percent = part => `${Math.round(part * 100)} %`;
const short = name => name.split(":").pop() || name;
const fileName = path => path.split("/").pop();
const tag = (text, kind = "soft") => text && make("span", `tag ${kind}`, text);

// Colours are handed out in turn, because a hash could give two nodes the same one.
const PALETTE = ["#1f6fd0", "#c2570c", "#7c4dbe", "#0b7a6f", "#b5307c", "#6b7a12", "#7a5238", "#56657f"];
const colours = new Map();

function colour(node) {
  if (!colours.has(node)) colours.set(node, PALETTE[colours.size] ?? `hsl(${colours.size * 137.5} 55% 38%)`);
  return colours.get(node);
}

// Only nodes that have held a LUN have a colour.
function swatch(node, isGone) {
  if (!colours.has(node)) return null;
  const mark = make("span", isGone ? "swatch gone" : "swatch");
  mark.style.color = colour(node);
  return mark;
}
