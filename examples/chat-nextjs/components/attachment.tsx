import type { FileUIPart } from "ai";
import { FileText } from "lucide-react";

/** Images that cannot contain scripts, unlike SVG. */
const PICTURES = /^image\/(png|jpeg|gif|webp|avif)$/;

/** A picture is shown, and any other file can only be downloaded. */
export function Attachment({ file }: { file: FileUIPart }) {
  const name = file.filename ?? "File";
  // A message has a small file itself, and a link to a larger one. Other URLs are not used.
  const url = /^(data:|\/api\/chats\/[\w-]+\?file=)/.test(file.url) ? file.url : undefined;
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
