import type { ReactNode } from "react";
import "./styles.css";

export default function Layout({ children }: { children: ReactNode }) {
  return (
    <html lang="en">
      <head>
        {/* Not Next's `metadata`, which it takes out and streams again with each change of chat. */}
        <title>Chat</title>
      </head>
      <body>{children}</body>
    </html>
  );
}
