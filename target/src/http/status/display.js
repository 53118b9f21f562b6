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
  const old = [...parent.childNodes];
  children.forEach((fresh, n) => old[n] ? update(old[n], fresh) : parent.append(fresh));
  for (const extra of old.slice(children.length)) extra.remove();
}

function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const isSame = old.nodeName === fresh.nodeName && old.dataset && old.dataset.key === fresh.dataset.key;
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

function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (; value >= 1024 && unit < units.length - 1; unit++) value /= 1024;
  return `${value >= 100 || unit === 0 ? Math.round(value) : Number(value.toFixed(1))} ${units[unit]}`;
}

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

const count = (n, noun) => `${n} ${noun}${n === 1 ? "" : "s"}`;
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
function swatch(node) {
  if (!colours.has(node)) return null;
  const mark = make("span", "swatch");
  mark.style.color = colour(node);
  return mark;
}
