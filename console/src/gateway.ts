/** Recognizes what the gateway has stored, by the forms of its ids. */

import type { Message } from "./api.ts";

/** The gateway sets the budget of such a chat in each request. */
export const isGatewayChat = (id: string) =>
  /(^|[._:~@-])(conv_[0-9A-Za-z]{14}|chat_[0-9a-f]{24})$/.test(id);

/** The gateway's record of a response, which is no part of the conversation. */
export const isRecord = ({ id, erased, parts }: Message) =>
  erased ? /^resp_[0-9A-Za-z]{30}$/.test(id ?? "") : parts[0]?.type === "data-response";
