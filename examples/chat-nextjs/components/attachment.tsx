import type { FileUIPart } from "ai";
import { FileText } from "lucide-react";

/** Images that cannot contain scripts, unlike SVG. */
const PICTURES = /^image\/(png|jpeg|gif|webp|avif)$/;

/** A picture is shown, and any other file can only be downloaded. */
export function Attachment({ chatId, file }: { chatId: string; file: FileUIPart }) {
  const name = file.filename ?? "File";
  const url = toAppUrl(chatId, file.url);
  return (
    <a className="attachment" href={url} download={name}>
      {url && PICTURES.test(file.mediaType) ? (
        <img src={url} alt={name} />
      ) : (
        <span>
          <FileText /> {name}
        </span>
      )}
    </a>
  );
}

/** A message has a small file itself, and a reference to a larger one. Other URLs are not used. */
function toAppUrl(chatId: string, url: string): string | undefined {
  if (url.startsWith("data:")) return url;
  const sha256 = /^\/v1\/contexts\/.+\/files\/([0-9a-f]{64})$/.exec(url)?.[1];
  return sha256 && `/api/chats/${chatId}/files/${sha256}`;
}
