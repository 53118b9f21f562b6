// The control that clears a LUN's reservation and registrations, and so lifts a fence.

const hasReservations = lun => lun.reserved || lun.registrations > 0 || lun.reservations_lost;

function clearControl({ lun }) {
  return {
    title: `Clear the reservation of ${lunTitle(lun)}`,
    effect: "This removes the reservation and all registrations.",
    warning: "Fenced nodes can write again. Go on only if no node still takes itself for the owner of this disk.",
    load: loadRegistrants,
    submit: clearReservations,
    confirm: "Clear reservation",
    isDestructive: true,
    request: () => ["/v1/reservations/clear", { lun, force: true }],
  };
}

function registrantLine({ node, initiator, holds, logged_in: isLoggedIn }) {
  const facts = [initiator, holds && "holds the reservation", isLoggedIn ? "logged in" : "not logged in"];
  const line = make("p", isLoggedIn ? "warn" : "", make("b", "", node ?? short(initiator)), `: ${facts.filter(Boolean).join(", ")}`);
  return withData(line, { registrant: "" });
}

// Shows the registrants that a confirmation will cover.
async function loadRegistrants(own) {
  const answer = await get(`/v1/reservations?${new URLSearchParams({ lun: own.about.lun })}`, USERS_LIMIT);
  const reservation = answer.luns[0];
  if (reservation?.path !== own.about.path) throw new Outdated("this LUN is another disk now: close the dialog and look again");
  own.generation = reservation.generation;
  // A node may be registered once for each of its paths.
  const lines = new Map();
  for (const line of reservation.registrations.map(registrantLine)) lines.set(line.textContent, line);
  const none = reservation.lost ? "Its reservations are lost, so its registrants are unknown." : "No node is registered.";
  const registered = lines.size ? [...lines.values()] : [make("p", "", none)];
  const fenced = reservation.fenced.map(node => make("p", "warn", make("b", "", node), ": fenced, and still logged in"));
  if (own === chosen) showEffect(own, [...registered, ...fenced]);
}

async function clearReservations(own, path, request) {
  // The generation alone would not reveal that another disk has this LUN's number now.
  refuseOtherDisk(own, await get(`/v1/users?${new URLSearchParams({ lun: request.lun })}`, USERS_LIMIT));
  try {
    return await post(path, { ...request, generation: own.generation });
  } catch (error) {
    if (error.code !== "changed") throw error;
    await loadRegistrants(own);
    throw new Unseen("the reservations have changed, so nothing was done. Check the registrants and confirm again");
  }
}
