// Shows the server's state in the header, and lists the problems.

function showState(text, kind) {
  at("state").textContent = text;
  at("state").className = `state ${kind}`;
  document.title = kind === "good" ? "Lunkeep" : `Lunkeep: ${text}`;
}

const problemKind = problems => ["good", "warn", "bad"][urgency(problems)];

function showProblems() {
  const problems = allProblems();
  const { draining, temporary } = known.status;
  const mode = draining ? "draining" : "serving";
  showState(mode, draining && !problems.length ? "warn" : problemKind(problems));
  at("problems").hidden = at("alarm").hidden = !problems.length;
  at("alarm").textContent = count(problems.length, "problem");
  at("alarm").className = problemKind(problems);
  if (problems.length) document.title = `Lunkeep: ${at("alarm").textContent}`;
  const [shown, more] = abridge("problems", problems, "problem");
  fill(at("problem-list"), [...shown.map(problemRow), more]);
  const unsaved = make("div", "row warn", `${count(temporary.length, "change")} will be lost when the server stops`);
  fill(at("unsaved"), temporary.length ? [disclosure("unsaved", [make("div", "line", unsaved)], temporary)] : []);
}

function problemRow(problem) {
  const link = problem.lun && withData(make("a", "", lunTitle(problem.lun)), { reveal: problem.lun });
  if (link) link.href = "#luns";
  const text = make("span", `name ${problemKind([problem])}`, problemText(problem));
  const row = make("div", "row line", link, text, problem.advice && make("span", "soft name", sentence(problem.advice)));
  return withData(row, { problem: problem.lun ?? "" });
}

// Some messages begin with the LUN, which the page shows beside them.
const problemText = ({ lun, text }) => text.replace(`LUN ${lun}: `, "");

function lunTitle(name) {
  const [, target, number] = name.match(/(.*)\/(\d+)$/);
  return `${known.status.targets.length > 1 ? `${short(target)} ` : ""}LUN ${number}`;
}
