// Paho for Java, MQTT 3.1.1: QoS 0 to 2, a retained message, a will and a resumed session. Arguments: URL, topic.
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.eclipse.paho.client.mqttv3.*;
import org.eclipse.paho.client.mqttv3.persist.MemoryPersistence;

public class PahoV3 implements MqttCallback {
    final BlockingQueue<String> messages = new LinkedBlockingQueue<>();

    public static void main(String[] arguments) {
        try {
            new PahoV3().run(arguments[0], arguments[1]);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.out.println("passed");
        System.exit(0);
    }

    void run(String url, String topic) throws Exception {
        var withWill = new MqttConnectOptions();
        withWill.setWill(topic, "gone".getBytes(), 1, false);
        var publisher = new MqttClient(url, topic + "p", new MemoryPersistence());
        publisher.connect(withWill);
        publisher.publish(topic, "retained".getBytes(), 1, true);

        var persistent = new MqttConnectOptions();
        persistent.setCleanSession(false);
        var subscriber = new MqttClient(url, topic, new MemoryPersistence());
        subscriber.setCallback(this);
        subscriber.connect(persistent);
        subscriber.subscribe(topic, 2);
        expect("retained 1 true");
        for (int qos = 2; qos >= 0; qos--) {
            publisher.publish(topic, "live".getBytes(), qos, false);
            expect("live " + qos + " false");
        }
        subscriber.disconnect();

        publisher.publish(topic, "offline".getBytes(), 2, false);
        if (!subscriber.connectWithResult(persistent).getSessionPresent()) {
            throw new IllegalStateException("the session is lost");
        }
        expect("offline 2 false");
        publisher.disconnectForcibly(0, 1, false);
        expect("gone 1 false");
    }

    void expect(String expected) throws InterruptedException {
        String received = messages.take();
        if (!received.equals(expected)) {
            throw new IllegalStateException("expected " + expected + ", but received " + received);
        }
    }

    public void messageArrived(String topic, MqttMessage message) {
        messages.add(new String(message.getPayload()) + " " + message.getQos() + " " + message.isRetained());
    }

    public void connectionLost(Throwable cause) {
        messages.add(cause.toString());
    }

    public void deliveryComplete(IMqttDeliveryToken token) {}
}
