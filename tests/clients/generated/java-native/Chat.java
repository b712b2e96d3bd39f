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
    client.updateBaseUri(System.getenv("CONTEXTSTORE_URL"));
    client.setRequestInterceptor(request -> request.header("Authorization", "Bearer " + key));
    var contexts = new ContextsApi(client);
    var messages = new MessagesApi(client);
    var windows = new WindowApi(client);

    var settings = new ContextBody().metadata(Map.of("user", "ana & bo=b", "team", "red"));
    var parts = List.of(Map.of("type", "text", "text", "Où est-il ?"));
    var question = new AppendBody().message(Map.of("role", "user", "parts", parts));
    var answer =
        new AppendBody().addMessagesItem(Map.of("role", "assistant", "content", "In 東京 📦"));
    var filter = List.of("user=ana & bo=b", "team=red");
    contexts.putContext(
        ContextsApi.APIPutContextRequest.newBuilder().id("chat").contextBody(settings).build());
    var append = MessagesApi.APIAppendMessagesRequest.newBuilder().id("chat");
    messages.appendMessages(append.appendBody(question).build());
    messages.appendMessages(append.appendBody(answer).format("openai").build());

    var history =
        messages.getMessages(MessagesApi.APIGetMessagesRequest.newBuilder().id("chat").build());
    var get = WindowApi.APIGetWindowRequest.newBuilder().id("chat");
    var window = windows.getWindow(get.build());
    var openai = windows.getWindow(get.format("openai").build());
    var list = contexts.listContexts(
        ContextsApi.APIListContextsRequest.newBuilder().where(filter).build());
    var export =
        messages.exportContext(MessagesApi.APIExportContextRequest.newBuilder().id("chat").build());
    var read = Map.of(
        "history", history.getActualInstance(),
        "window", window.getActualInstance(),
        "openai", openai.getFormattedWindow(),
        "list", list,
        "export", Files.readString(export.toPath()));
    export.delete();
    System.out.println(client.getObjectMapper().writeValueAsString(read));
  }
}
