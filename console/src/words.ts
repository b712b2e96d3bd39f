/** Names, numbers and times as people read them. */

import type { ContextResponse } from "./api.ts";

/** The title of a conversation, else its first question, else its id. */
export function nameOf({ id, metadata: { title }, preview }: ContextResponse): string {
  return (typeof title === "string" && title.trim()) || preview || id;
}

export const number = (value: number) => value.toLocaleString("en");

export function count(value: number, noun: string): string {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** The day of a time, such as "3 May"; the year only if it is another one. */
export function day(time: Date): string {
  const year = time.getFullYear() === new Date().getFullYear() ? undefined : "numeric";
  return time.toLocaleDateString("en-GB", { day: "numeric", month: "short", year });
}
