/** Computes the start of a period, because the node knows no calendar and no time zone. */

/** Give either `per` or `since`. */
export interface Period {
  /** A period of the calendar. A week begins on Monday. */
  per?: "hour" | "day" | "week" | "month" | "year";
  /** The zone of that calendar, such as `Europe/Berlin`. By default it is UTC. */
  timeZone?: string;
  /** The start of the period. It is rounded down to a quarter of an hour. */
  since?: Date | string;
}

const QUARTER_MS = 900_000;
const HOUR_MS = 4 * QUARTER_MS;

/** Making a format takes far longer than using it. */
const formats = new Map<string, Intl.DateTimeFormat>();

/** Return the start of a period, in RFC 3339. Throws `RangeError` for an invalid zone or time. */
export function startOf({ per, since, timeZone = "UTC" }: Period, now = Date.now()): string {
  if (!per === !since) throw new TypeError('Give either per, such as "day", or since.');
  if (since) return new Date(since).toISOString();
  const local = new Date(wallClock(now, timeZone));
  if (per === "hour") return new Date(now - (+local % HOUR_MS)).toISOString();
  if (per === "week") local.setUTCDate(local.getUTCDate() - ((local.getUTCDay() + 6) % 7));
  else if (per === "month") local.setUTCDate(1);
  else if (per === "year") local.setUTCMonth(0, 1);
  else if (per !== "day") throw new TypeError("per takes hour, day, week, month or year.");
  const midnight = local.setUTCHours(0, 0, 0, 0);
  // Clocks may skip midnight, or show it twice. So search for the last quarter before that day.
  let before = midnight - 16 * HOUR_MS;
  for (let step = 16 * HOUR_MS; step >= QUARTER_MS; step /= 2) {
    if (wallClock(before + step, timeZone) < midnight) before += step;
  }
  return new Date(before + QUARTER_MS).toISOString();
}

/** Return the time at which clocks in UTC show what those of a zone show at `time`. */
function wallClock(time: number, timeZone: string): number {
  if (timeZone === "UTC") return time;
  if (formats.size > 1_000) formats.clear();
  const options = { timeZone, timeZoneName: "longOffset" } as const;
  const format = formats.get(timeZone) ?? new Intl.DateTimeFormat("en", options);
  formats.set(timeZone, format);
  const [, sign, hours = 0, minutes = 0] = /GMT(\D)(\d+):(\d+)/.exec(format.format(time)) ?? [];
  return time + (sign === "+" ? 1 : -1) * (60 * +hours + +minutes) * 60_000;
}
