// The inputs of the dialogs, and the values that requests take from them.

const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
// JavaScript's numbers are exact only up to here, which is 8 PiB.
const SIZE_MAX = 2 ** 53;

// An input has a value that no request can be made of.
class Invalid extends Error {}

const formValues = () => Object.fromEntries(new FormData(at("change")));

const input = properties => Object.assign(make("input"), { autocomplete: "off" }, properties);
const field = (caption, ...inputs) => make("label", "line", make("span", "caption soft", caption), ...inputs);
const pathField = (caption, value) => field(caption, input({ name: "path", value, required: true }));

function sizeField(caption, size, required) {
  const unit = Object.keys(UNITS).findLast(name => size >= UNITS[name]) ?? "MiB";
  const options = Object.keys(UNITS).map(name => new Option(name, name, false, name === unit));
  const select = Object.assign(make("select", "", ...options), { name: "unit", ariaLabel: "unit" });
  const value = Math.ceil(size / UNITS[unit]);
  return field(caption, input({ name: "size", type: "number", min: 0, step: "any", value, required }), select);
}

// The size that a form asks for, in bytes, or undefined if it has none.
function sizeOf(form, largest = SIZE_MAX) {
  if (!form.size) return undefined;
  // Whole MiB suit every block size.
  const wanted = Math.ceil(form.size * UNITS[form.unit] / UNITS.MiB) * UNITS.MiB;
  if (wanted <= 0) throw new Invalid("the size must be more than zero");
  if (wanted > largest) throw new Invalid(`that size is too large: give at most ${size(largest)}`);
  return wanted;
}

function formatField() {
  const options = [new Option("detect it", ""), new Option("raw", "raw")];
  return field("Format", Object.assign(make("select", "", ...options), { name: "format" }));
}

const isRbd = path => path.startsWith("rbd:");
const isFile = path => path.startsWith("/") && !path.startsWith("/dev/");
// `path` with `ending` in place of its extension.
const renamed = (path, ending) => path.replace(/(\.\w+)?$/, ending);

// A relative path starts in the directory or pool of `present`.
function beside(present, path) {
  const isRelative = !path.startsWith("/") && !isRbd(path) && (isFile(present) || isRbd(present));
  return isRelative ? present.replace(/[^/]*$/, "") + path : path;
}
