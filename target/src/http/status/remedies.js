// Turns the remedies of the server's refusals into what a user of the page can do.

// The `ctl lun` commands for which the page has a control, with its label.
const LUN_COMMANDS = new Map([["convert", "Convert"], ["reopen", "Reopen"], ["remove", "Remove"]]);

// The verb, LUN and path of a remedy that is a `ctl lun` command.
function lunCommand({ control }) {
  if (control?.[0] !== "lun") return null;
  return { verb: control[1], lun: control[2], path: control[3] };
}

// The file to which the server advises to copy a LUN whose image is gone, given the LUN's entry in `/v1/luns`.
function rescuePath(listed) {
  if (listed?.trouble?.code !== "only-copy") return undefined;
  return listed.trouble.remedies.map(lunCommand).find(Boolean)?.path;
}

// The button for a remedy, if the page has a control that follows it.
function remedyButton(remedy) {
  const command = lunCommand(remedy);
  const lun = LUN_COMMANDS.has(command?.verb) && statusOf(command.lun);
  if (!lun) return null;
  return control(LUN_COMMANDS.get(command.verb), command.verb, { ...subjectOf(command.lun, lun), advised: command.path });
}

// The remedies as a sentence. `fields` names the inputs that the user has at hand.
function adviceText(remedies, fields = []) {
  const texts = [];
  for (const remedy of remedies) {
    // A field is offered as a checkbox. The words for another program make no sense without its command.
    if (remedy.field || remedy.command) continue;
    if (remedy.option && !fields.includes(remedy.option)) continue;
    const needsCtl = remedy.control && !LUN_COMMANDS.has(lunCommand(remedy)?.verb);
    texts.push(needsCtl ? `${remedy.text} (on the command line)` : remedy.text);
  }
  return texts.length ? sentence(texts.join(", or ")) : "";
}
