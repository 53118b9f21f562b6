// Keeps the keyboard's focus near what the user was doing while the page changes around it.

// An element and its ancestors. Take this before a change, since a removed element has lost its ancestors.
function trailOf(element) {
  const trail = [];
  for (let own = element; own && own !== document.body; own = own.parentElement) trail.push(own);
  return trail;
}

const FOCUSABLE = "summary, button, a, input, [tabindex]";

// Focuses `element`, or else the first thing in it that can have the focus.
function focusOn(element) {
  const own = element.matches(FOCUSABLE) ? element : element.querySelector(FOCUSABLE);
  own?.focus({ preventScroll: true });
  return own === document.activeElement;
}

// If nothing has the focus, gives it to the nearest part of `trail` that is still shown.
function restoreFocus(trail) {
  if (document.activeElement !== document.body) return;
  for (const element of trail) {
    if (element.isConnected && focusOn(element)) return;
  }
}
