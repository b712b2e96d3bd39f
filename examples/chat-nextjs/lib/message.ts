import type { UIMessage } from "ai";
import type { Stored } from "contextstore-client/ai-sdk";

/** A message as the store gives it to a page. The app itself adds `rating` and `usage`. */
export type Message = UIMessage<{
  stored: Stored;
  unfinished?: true;
  ending?: string;
  error?: string;
  rating?: "up" | "down";
  usage?: { input: number; output: number };
}>;

export const liveUrl = (chatId: string) => `/api/chats/${chatId}`;

export const storedOf = (message: Message) => message.metadata!.stored;
