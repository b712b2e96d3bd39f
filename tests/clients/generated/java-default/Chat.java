import java.nio.file.Files;
import java.util.List;
import java.util.Map;
import org.openapitools.client.*;
import org.openapitools.client.api.*;
import org.openapitools.client.model.*;

/** Holds a chat through the generated client, and prints what it has read as JSON. */
public class Chat {
  public static void main(String[] arguments) throws Exception {
    var client = new ApiClient();
    var key = System.getenv("CONTEXTSTORE_API_KEY");
    client.setBasePath(System.getenv("CONTEXTSTORE_URL"));
    client.setBearerToken(key);
    var contexts = new ContextsApi(client);
    var messages = new MessagesApi(client);
    var windows = new WindowApi(client);

    var settings = new ContextBody().metadata(Map.of("user", "ana & bo=b", "team", "red"));
    var parts = List.of(Map.of("type", "text", "text", "Où est-il ?"));
    var question = new AppendBody().message(Map.of("role", "user", "parts", parts));
    var answer =
        new AppendBody().addMessagesItem(Map.of("role", "assistant", "content", "In 東京 📦"));
    var filter = List.of("user=ana & bo=b", "team=red");
    contexts.putContext("chat", settings).execute();
    messages.appendMessages("chat", question).execute();
    messages.appendMessages("chat", answer).format("openai").execute();

    var history = messages.getMessages("chat").execute();
    var window = windows.getWindow("chat").execute();
    var openai = windows.getWindow("chat").format("openai").execute();
    var list = contexts.listContexts().where(filter).execute();
    var export = messages.exportContext("chat").execute();
    var read = Map.of(
        "history", history.getActualInstance(),
        "window", window.getActualInstance(),
        "openai", openai.getFormattedWindow(),
        "list", list,
        "export", Files.readString(export.toPath()));
    export.delete();
    System.out.println(JSON.serialize(read));
  }
}
